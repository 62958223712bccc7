//! Derives a verdict from a test process's exit status and output.

/// How a process ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Termination {
    /// The exit code, or `None` if a signal killed the process.
    Exit(Option<i32>),
    /// The process was killed after its timeout.
    TimedOut,
}

/// The outcome of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The test passed.
    Passed,
    /// The test failed with this message.
    Failed(String),
    /// The run proves nothing, for this reason.
    Inconclusive(String),
}

impl Verdict {
    /// Whether the test failed with a message that contains none of `expected`.
    pub fn failed_unexpectedly(&self, expected: &[&str]) -> bool {
        matches!(self, Verdict::Failed(message) if !expected.iter().any(|part| message.contains(part)))
    }
}

/// The verdict of a test binary that was run with exactly one test.
pub fn from_test(name: &str, termination: &Termination, output: &str) -> Verdict {
    let code = match termination {
        Termination::TimedOut => return Verdict::Inconclusive("timed out".to_owned()),
        Termination::Exit(None) => return Verdict::Inconclusive("killed by a signal".to_owned()),
        Termination::Exit(Some(code)) => *code,
    };
    if !output.lines().any(|line| line == "running 1 test") {
        return Verdict::Inconclusive("no test of that name was run".to_owned());
    }
    let ran = format!("test {name} ... ");
    let reported = |what: &str| output.lines().any(|line| line.strip_prefix(&ran) == Some(what));
    match (code, reported("ok"), reported("FAILED")) {
        (0, true, false) => Verdict::Passed,
        (101, false, true) => Verdict::Failed(message(output)),
        _ => Verdict::Inconclusive(format!("exit code {code} without a test result")),
    }
}

/// The verdict of one simulation seed, whose last output line is its outcome as JSON.
pub fn from_seed(termination: &Termination, output: &str) -> Verdict {
    match termination {
        Termination::TimedOut => return Verdict::Inconclusive("timed out".to_owned()),
        Termination::Exit(None) => return Verdict::Inconclusive("killed by a signal".to_owned()),
        Termination::Exit(Some(_)) => {}
    }
    let last = output.lines().last().unwrap_or_default();
    let Ok(outcome) = serde_json::from_str::<serde_json::Value>(last) else {
        return Verdict::Inconclusive(format!("exited without an outcome: {last:?}"));
    };
    match outcome.get("failure").and_then(|failure| failure.as_str()) {
        Some("") => Verdict::Passed,
        Some(failure) => Verdict::Failed(failure.to_owned()),
        None => Verdict::Inconclusive("the outcome has no `failure` field".to_owned()),
    }
}

/// The verdict of a nemesis run.
pub fn from_nemesis(termination: &Termination, output: &str) -> Verdict {
    let code = match termination {
        Termination::TimedOut => return Verdict::Inconclusive("timed out".to_owned()),
        Termination::Exit(None) => return Verdict::Inconclusive("killed by a signal".to_owned()),
        Termination::Exit(Some(code)) => *code,
    };
    let last = output
        .lines()
        .rfind(|line| line.starts_with("nemesis: "))
        .unwrap_or_default();
    match code {
        0 if last.starts_with("nemesis: ok ") => Verdict::Passed,
        1 if last.starts_with("nemesis: FAILED profile=") => Verdict::Failed(findings(output)),
        _ => Verdict::Inconclusive(format!("exit code {code}: {last:?}")),
    }
}

/// Extracts the checkers' findings and the abort reason. The plan and progress output before them would otherwise fill
/// the shortened report of a miss.
fn findings(output: &str) -> String {
    let of_report = output.lines().filter_map(|line| line.strip_prefix("  "));
    let headings = of_report.filter(|line| !line.starts_with(' '));
    let found = headings.filter(|line| line.ends_with(" found") || line.starts_with("aborted: "));
    found.collect::<Vec<_>>().join("; ")
}

/// Extracts the failed test's own output.
fn message(output: &str) -> String {
    let from = output.find("---- ").unwrap_or(0);
    let to = output[from..].find("\nfailures:").map_or(output.len(), |at| from + at);
    output[from..to].trim().to_owned()
}

/// Checks that a test fails as expected with the mutant and passes without it. Returns the reason otherwise.
pub fn caught(with: &Verdict, without: &Verdict, expected: &[&str]) -> Result<(), String> {
    match without {
        Verdict::Passed => {}
        Verdict::Failed(message) => return Err(format!("it fails without the mutant too: {message}")),
        Verdict::Inconclusive(why) => return Err(format!("without the mutant: {why}")),
    }
    match with {
        Verdict::Passed => Err("it passes with the mutant".to_owned()),
        Verdict::Inconclusive(why) => Err(format!("with the mutant: {why}")),
        Verdict::Failed(message) if with.failed_unexpectedly(expected) => {
            Err(format!("it fails with an unexpected message: {message}"))
        }
        Verdict::Failed(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILED: &str = "\nrunning 1 test\ntest a::b ... FAILED\n\nfailures:\n\n---- a::b stdout ----\n\
        thread panicked at x.rs:1:2:\nentry 3 is lost\n\n\nfailures:\n    a::b\n\n\
        test result: FAILED. 0 passed; 1 failed\n";
    const PASSED: &str = "\nrunning 1 test\ntest a::b ... ok\n\ntest result: ok. 1 passed; 0 failed\n";

    fn exit(code: i32) -> Termination {
        Termination::Exit(Some(code))
    }

    #[test]
    fn a_test_that_ran_has_a_verdict() {
        assert_eq!(from_test("a::b", &exit(0), PASSED), Verdict::Passed);
        let Verdict::Failed(message) = from_test("a::b", &exit(101), FAILED) else {
            panic!("it failed");
        };
        assert!(
            message.contains("entry 3 is lost") && !message.contains("test result"),
            "{message}"
        );
    }

    #[test]
    fn an_incomplete_run_is_inconclusive() {
        let none = "\nrunning 0 tests\n\ntest result: ok. 0 passed; 0 failed\n";
        for (termination, output) in [
            (exit(0), none),
            (exit(0), ""),
            (exit(101), none),
            (exit(101), PASSED),
            (exit(0), FAILED),
            (exit(134), "\nrunning 1 test\n"),
            (Termination::Exit(None), FAILED),
            (Termination::TimedOut, FAILED),
        ] {
            let verdict = from_test("a::b", &termination, output);
            assert!(
                matches!(verdict, Verdict::Inconclusive(_)),
                "{termination:?} {output:?}: {verdict:?}"
            );
        }
        assert!(
            matches!(from_test("a::c", &exit(101), FAILED), Verdict::Inconclusive(_)),
            "another test"
        );
    }

    #[test]
    fn a_seed_has_the_verdict_of_its_last_line() {
        assert_eq!(from_seed(&exit(0), "log\n{\"failure\":\"\"}\n"), Verdict::Passed);
        let failed = from_seed(&exit(1), "{\"failure\":\"O6: w7 is gone\"}\n");
        assert_eq!(failed, Verdict::Failed("O6: w7 is gone".to_owned()));
        for (termination, output) in [(exit(101), "thread panicked"), (exit(0), "{}"), (exit(0), "")] {
            assert!(
                matches!(from_seed(&termination, output), Verdict::Inconclusive(_)),
                "{output:?}"
            );
        }
        assert!(matches!(
            from_seed(&Termination::TimedOut, "{\"failure\":\"O6\"}"),
            Verdict::Inconclusive(_)
        ));
    }

    #[test]
    fn a_run_of_servers_has_a_verdict_only_if_it_could_run() {
        assert_eq!(from_nemesis(&exit(0), "x\nnemesis: ok profile=kill\n"), Verdict::Passed);
        let failed = "plan: 3 steps\n  O6: 1 found\n    w7 is not found\n  aborted: late\n\
            nemesis: FAILED profile=kill seed=1\n";
        let found = "O6: 1 found; aborted: late".to_owned();
        assert_eq!(from_nemesis(&exit(1), failed), Verdict::Failed(found));
        for (code, output) in [
            (1, "nemesis: FAILED could not run; again: x"),
            (0, failed),
            (1, "nemesis: ok profile=kill"),
            (101, "panicked"),
        ] {
            assert!(
                matches!(from_nemesis(&exit(code), output), Verdict::Inconclusive(_)),
                "{output:?}"
            );
        }
        assert!(matches!(
            from_nemesis(&Termination::TimedOut, failed),
            Verdict::Inconclusive(_)
        ));
    }

    #[test]
    fn detection_needs_the_expected_failure_and_a_passing_control() {
        let lost = Verdict::Failed("entry 3 is lost".to_owned());
        let nothing = Verdict::Inconclusive("killed by a signal".to_owned());
        assert_eq!(caught(&lost, &Verdict::Passed, &["is lost"]), Ok(()));
        for (with, without, expected) in [
            (&lost, &Verdict::Passed, "is torn"),
            (&lost, &lost, "is lost"),
            (&lost, &nothing, "is lost"),
            (&nothing, &Verdict::Passed, "is lost"),
            (&Verdict::Passed, &Verdict::Passed, "is lost"),
        ] {
            assert!(
                caught(with, without, &[expected]).is_err(),
                "{with:?} {without:?} {expected}"
            );
        }
    }
}
