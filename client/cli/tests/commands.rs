//! Tests of the binary without a server: help, usage errors, exit codes, and the use of stdout and stderr.

use assert_cmd::Command;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// An address with no listener. The kernel never gives this port to another test.
const UNUSED_ADDRESS: &str = "127.0.0.1:1";

fn tidemark(arguments: &[&str]) -> Command {
    let mut command = Command::cargo_bin("tidemark").expect("the binary is built with its tests");
    // The developer's own settings and profiles must not reach the tests.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("TIDEMARK_")) {
        command.env_remove(name);
    }
    command.args(arguments).env("TIDEMARK_PROFILES", "/dev/null");
    command
}

/// Runs the binary and returns its exit code, stdout and stderr.
fn run(arguments: &[&str]) -> (i32, String, String) {
    outcome(&mut tidemark(arguments))
}

fn outcome(command: &mut Command) -> (i32, String, String) {
    let output = command.output().expect("the binary runs");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("the output is UTF-8");
    (
        output.status.code().unwrap_or(-1),
        text(output.stdout),
        text(output.stderr),
    )
}

#[test]
fn help_begins_with_examples_and_names_every_command() {
    let (code, help, stderr) = run(&["--help"]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    assert!(help.starts_with("Examples:\n  tidemark table create"), "{help}");
    let commands = [
        "table",
        "put",
        "get",
        "scan",
        "count",
        "delete",
        "increment",
        "check-put",
        "import",
        "export",
        "replication",
        "review",
        "peer",
        "cluster",
        "profile",
        "digest",
        "bench",
        "completions",
    ];
    for command in commands {
        assert!(help.contains(&format!(" {command}")), "{command} is missing:\n{help}");
        assert_eq!(run(&[command, "--help"]).0, 0, "{command}");
    }
    let with_examples: [&[&str]; 18] = [
        &["table", "create"],
        &["table", "alter"],
        &["table", "drop"],
        &["put"],
        &["get"],
        &["scan"],
        &["count"],
        &["delete"],
        &["import"],
        &["export"],
        &["replication", "enable"],
        &["replication", "resync"],
        &["replication", "set"],
        &["replication", "disable"],
        &["review", "export"],
        &["replication", "wait"],
        &["peer", "add"],
        &["cluster", "status"],
    ];
    for command in with_examples {
        let (code, help, _) = run(&[command, &["--help"]].concat());
        assert_eq!(code, 0, "{command:?}");
        assert!(help.starts_with("Examples:\n  tidemark "), "{command:?}:\n{help}");
    }
}

#[test]
fn usage_errors_are_reported_before_connecting() {
    let cases: [(&[&str], &str); 19] = [
        (&["bogus"], "bogus"),
        (&["table", "create", "t"], "--family"),
        (&["table", "create", "t", "--family", "m:ttl=30"], "not a duration"),
        (
            &[
                "table",
                "create",
                "t",
                "--family",
                "m",
                "--split-at",
                "b",
                "--split-at",
                "a",
            ],
            "ascending",
        ),
        (
            &[
                "table",
                "create",
                "t",
                "--family",
                "m",
                "--splits",
                "5000",
                "--split-format",
                "hex",
            ],
            "tablets",
        ),
        (
            &["table", "create", "t", "--family", "m", "--splits", "8"],
            "--split-format",
        ),
        (&["table", "alter", "t"], "nothing to change"),
        (&["table", "drop", "t"], "--yes"),
        (
            &[
                "review",
                "clear",
                "t",
                "--kind",
                "quarantine",
                "--peer",
                "west",
                "--entry=5:2:9:258",
            ],
            "--accept-loss",
        ),
        (
            &[
                "review",
                "clear",
                "t",
                "--kind",
                "quarantine",
                "--peer",
                "west",
                "--accept-loss",
            ],
            "--entry",
        ),
        (&["review", "clear", "t", "--yes"], "--kind"),
        (&["review", "clear", "t", "--kind", "late", "--all"], "only for"),
        (&["put", "t", "r", "temperature=1"], "FAMILY:QUALIFIER=VALUE"),
        (&["put", "t", "r", "m:q=\\q"], "backslash"),
        (&["scan", "t", "--since", "yesterday"], "not a time"),
        (&["scan", "t", "--prefix", "a", "--start", "b"], "--start"),
        (&["delete", "t", "--prefix", "a"], "--yes"),
        (&["check-put", "t", "r", "m:q=1"], "--if"),
        (&["scan", "t", "--address", "http://x"], "host:port"),
    ];
    for (arguments, expected_text) in cases {
        let (code, stdout, stderr) = run(arguments);
        assert_eq!((code, stdout.as_str()), (2, ""), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected_text), "{arguments:?}: {stderr}");
    }
}

#[test]
fn an_unreachable_region_exits_with_code_3_a_location_and_a_hint() {
    let address = UNUSED_ADDRESS;
    for arguments in [
        &["table", "list"][..],
        &["get", "t", "r"],
        &["scan", "t"],
        &["replication", "wait", "t"],
        &["cluster", "status"],
    ] {
        let (code, stdout, stderr) = run(&[arguments, &["--address", address, "--timeout", "200ms"]].concat());
        assert_eq!((code, stdout.as_str()), (3, ""), "{arguments:?}: {stderr}");
        assert!(stderr.starts_with("error: ") && stderr.contains(address), "{stderr}");
        assert!(stderr.contains("\nwhere: ") && stderr.contains("\nnext:  "), "{stderr}");
    }
}

#[test]
fn only_a_refused_connection_ends_a_command_before_its_timeout() {
    let list = |address: &str, timeout: &str| {
        let mut command = tidemark(&["table", "list", "--address", address, "--timeout", timeout]);
        // Existing scripts pass this flag.
        command.arg("--load-balanced").timeout(Duration::from_secs(120));
        outcome(&mut command).0
    };
    assert_eq!(list("127.0.0.1:1", "10m"), 3);
    // This listener completes TCP handshakes, but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("a bound listener has an address");
    let started = Instant::now();
    assert_eq!(list(&address.to_string(), "3s"), 3);
    assert!(started.elapsed() >= Duration::from_secs(3));
}

#[test]
fn the_address_comes_from_the_environment_too() {
    let address = UNUSED_ADDRESS;
    let output = tidemark(&["table", "list", "--timeout", "100ms"])
        .env("TIDEMARK_ADDRESS", address)
        .output();
    let output = output.expect("the binary runs");
    assert_eq!(output.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&output.stderr).contains(address));
}

#[test]
fn import_validates_files_before_connecting() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("f.csv");
    let path = file.to_str().expect("temporary paths are UTF-8");
    let import = |more: &[&str]| run(&[&["import", path, "--table", "t"], more].concat());
    assert_eq!(import(&[]).0, 1, "no such file");
    std::fs::write(&file, "when,value\n1714557600,2\n").expect("a file can be written");
    let (code, _, stderr) = import(&["--family", "m"]);
    assert_eq!(code, 2);
    assert!(
        stderr.contains("when, value") && stderr.contains("--time-column"),
        "{stderr}"
    );
    let (code, _, stderr) = import(&["--time-column", "when"]);
    assert_eq!(code, 2);
    assert!(stderr.contains("--time-column when --time-unit s"), "{stderr}");
    let flags = [
        "--time-column",
        "when",
        "--time-unit",
        "s",
        "--address",
        UNUSED_ADDRESS,
        "--timeout",
        "100ms",
    ];
    assert_eq!(import(&flags).0, 3, "the file is valid, but the region is unreachable");
}

#[test]
fn a_dry_run_reads_standard_input_without_a_server() {
    let mut command = tidemark(&["import", "-", "--dry-run", "--row", "r", "--output", "csv"]);
    let expected = "line,row,column,timestamp,type,value\n2,r,m:v,2023-06-14T00:00:00Z,float64,1.5\n";
    command
        .write_stdin("date;v\n14.06.2023;1,5\n")
        .assert()
        .success()
        .stdout(expected);
}

#[test]
fn completions_for_every_shell() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let (code, script, _) = run(&["completions", shell]);
        assert_eq!(code, 0);
        assert!(script.contains("tidemark") && script.contains("replication"), "{shell}");
    }
}

#[test]
fn profiles_are_saved_selected_and_removed() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let run = |arguments: &[&str]| {
        let mut command = tidemark(&[arguments, &["--timeout", "100ms"]].concat());
        command
            .env_remove("TIDEMARK_PROFILES")
            .env("XDG_CONFIG_HOME", home.path());
        outcome(command.current_dir(home.path()))
    };
    let (address, other) = ("127.0.0.1:1", "127.0.0.1:2");
    let (code, _, stderr) = run(&["profile", "set", "east", "--address", address]);
    assert!(code == 0 && stderr.contains("did not respond"), "{stderr}");
    let file = home.path().join("tidemark/profiles.toml");
    assert_eq!(file.metadata().expect("the file exists").mode() & 0o777, 0o600);

    let (code, _, stderr) = run(&["table", "list", "--profile", "eats"]);
    assert!(code == 2 && stderr.contains("next:  use one of: east"), "{stderr}");
    assert_eq!(run(&["profile", "use", "eats"]).0, 2);
    assert_eq!(run(&["profile", "use", "east"]).0, 0);
    let (code, _, stderr) = run(&["table", "list"]);
    assert_eq!(code, 3);
    assert!(
        stderr.contains(&format!("where: profile east, node {address}")),
        "{stderr}"
    );

    // The other settings stay, and a path no longer depends on the working directory.
    assert_eq!(run(&["profile", "set", "east", "--ca", "ca.crt", "--offline"]).0, 0);
    let shown = run(&["profile", "show"]).1;
    assert!(shown.contains(address) && shown.contains("\"ca\":\"/"), "{shown}");
    let (code, _, stderr) = run(&["table", "list"]);
    assert!(code == 2 && stderr.contains("ca.crt"), "{stderr}");
    let (code, _, stderr) = run(&["table", "list", "--address", other]);
    assert!(
        code == 3 && stderr.contains(&format!("where: node {other}")),
        "{stderr}"
    );

    assert!(
        run(&["profile", "list"])
            .1
            .contains("\"profile\":\"east\",\"default\":true")
    );
    assert_eq!(run(&["profile", "remove", "east"]).0, 0);
    assert_eq!(run(&["profile", "list"]).1, "");
    assert_eq!(
        std::fs::read_to_string(&file).ok().filter(|text| text.contains("east")),
        None
    );
}

#[test]
fn no_output_shows_a_token() {
    const TOKEN: &str = "tmk_hush";
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let run = |arguments: &[&str], code: i32| {
        let mut command = tidemark(arguments);
        let outcome = outcome(
            command
                .env("TIDEMARK_TOKEN", TOKEN)
                .env("TIDEMARK_PROFILES", file.path()),
        );
        assert!(
            outcome.0 == code && !format!("{outcome:?}").contains(TOKEN),
            "{outcome:?}"
        );
        outcome.2
    };
    run(&["--help"], 0);
    assert!(run(&["table", "list", "--address", "192.0.2.1:7311"], 2).contains("without TLS"));
    run(&["table", "list", "--token-file", TOKEN], 2);
    let set = ["profile", "set", "p", "--address", "localhost:1", "--offline"];
    run(&[&set[..], &["--token-file", TOKEN]].concat(), 2);
    run(&set, 0);
    assert!(
        !std::fs::read_to_string(file.path())
            .expect("it was written")
            .contains(TOKEN)
    );
    std::fs::write(file.path(), format!("[profiles.p]\ntoken = \"{TOKEN}\"\n")).expect("a file can be written");
    assert!(run(&["table", "list"], 2).contains("line 2"));
}

#[test]
fn the_archive_program_gets_the_connection_by_its_environment() {
    // In a directory of its own, because the real program may be next to the binary.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let own = dir.path().join("tidemark");
    std::fs::hard_link(tidemark(&[]).get_program(), &own).unwrap();
    let run = |line: &str| {
        let mut command = Command::new(&own);
        command
            .env_clear()
            .env("PATH", dir.path())
            .env("TIDEMARK_TOKEN", "secret");
        outcome(command.env("TIDEMARK_PROFILES", "/dev/null").args(line.split(' ')))
    };
    let (code, _, stderr) = run("archive run t --to lake");
    assert!(code == 2 && stderr.contains("./x install --archive"), "{stderr}");

    let program = dir.path().join("tidemark-archive");
    let script = "#!/bin/sh\necho \"$* | $TIDEMARK_ADDRESS $TIDEMARK_TOKEN$TIDEMARK_TOKEN_FILE\"; exit 7";
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    for (line, expected) in [
        ("--address a:1 archive run t --help", "run t --help | a:1 secret"),
        (
            "archive run t --address=b:1 --token-file f --to lake",
            "run t --to lake | b:1 f",
        ),
        (
            "changes t --from 2026-03-01 --archive lake --address c:1",
            "changes t --archive lake --from 2026-03-01T00:00:00Z | c:1 secret",
        ),
    ] {
        assert_eq!(run(line), (7, format!("{expected}\n"), String::new()));
    }
}
