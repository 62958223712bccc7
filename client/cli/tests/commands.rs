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

/// Previews a file, and pastes each suggested command into a shell. Returns the last exit code, stdout and stderr.
fn follow_import(content: &[u8]) -> (i32, String, String) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(directory.path().join("f.csv"), content).expect("a file can be written");
    let binary = std::path::Path::new(env!("CARGO_BIN_EXE_tidemark"));
    let mut line = "tidemark import f.csv --dry-run --output csv".to_owned();
    for _ in 0..4 {
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env("TIDEMARK_PROFILES", "/dev/null");
        shell.env("PATH", binary.parent().expect("the binary is in a directory"));
        let (code, stdout, stderr) = outcome(shell.current_dir(directory.path()).args(["-c", &line]));
        match stderr.lines().find_map(|text| text.strip_prefix("next:  tidemark ")) {
            Some(arguments) => line = format!("tidemark {arguments}"),
            None => return (code, stdout, stderr),
        }
    }
    panic!("the suggestions do not end: {line}");
}

#[test]
fn every_suggested_import_keeps_every_reading() {
    // The file, its number of cells, and a part of the last cell.
    let cases: [(&[u8], usize, &str); 19] = [
        (
            b"time,device,v\n2026-03-14,a,1.5\n2026-03-14,b,2.5\n",
            2,
            "b,m:v,2026-03-14",
        ),
        (b"device,site\npump-1,oslo\npump-2,pune\n", 2, "pump-2,m:site"),
        (
            b"From,At,To,Until,v\n2026-03-14,06:00,2026-03-15,07:00,5.5\n",
            3,
            "m:v,2026-03-14T06:00",
        ),
        (b"date,ts,v\n2026-03-14,1773468000,1.5\n", 2, "m:v,2026-03-14T06:00"),
        (
            b"time,read_at,v\n2026-03-14 09:00,2026-03-14 05:00,1\n2026-03-14 09:00,2026-03-14 06:00,2\n",
            4,
            "v,2026-03-14T06",
        ),
        (b"time,v\n46095.25,1.5\n", 1, "2026-03-14T06:00"),
        (b"time,v\n1773468000000,1.5\n", 1, "2026-03-14T06:00"),
        (b"time,v\n20260314,1.5\n", 1, "2026-03-14T00:00"),
        (b"time (GMT-05:00),v\n2026-03-14 01:00,1.5\n", 1, "2026-03-14T06:00"),
        (b"m v=1.5 1773468000\n", 1, "2026-03-14T06:00"),
        (
            b"#datatype measurement,dateTime,dateTime,double\nm,a,b,v\nt,2026-03-14,2026-03-15,1.5\n",
            2,
            "v,2026-03-14",
        ),
        (
            b"time,v\n2026-03-14,?\n2026-03-15,#DIV/0!\n2026-03-16,1.5\n",
            1,
            "float64,1.5",
        ),
        (b"time,v\n2026-03-14,true\n2026-03-15,1.5\n", 2, "string,1.5"),
        (
            b"time,v\n2026-03-14,1.5\n2026-03-15,40000000000000001\n",
            2,
            "40000000000000001",
        ),
        (b"time;v\n2026-03-14;1.234,5\n", 1, "1234.5"),
        (b"time;v\n2026-03-14;1.5\n2026-03-15;2,5\n", 2, "float64,2.5"),
        (
            b"time,Serial Number,v\n2026-03-14,20345,1.5\n2026-03-15,20346,2.5\n",
            2,
            "20346,m:v",
        ),
        (b"time,v,v\n2026-03-14,1.5,2.5\n", 2, "m:v_3"),
        (b"time,v\n1,2026-03-14,1.5\n", 2, "m:v,2026-03-14"),
    ];
    for (content, count, last) in cases {
        let (code, stdout, stderr) = follow_import(content);
        let cells: Vec<&str> = stdout.lines().skip(1).collect();
        let is_right = code == 0 && cells.len() == count && cells[count - 1].contains(last);
        assert!(is_right, "{}: {stdout}{stderr}", content.escape_ascii());
    }
}

#[test]
fn a_choice_that_could_lose_readings_is_described_in_words() {
    for (content, flag) in [
        ("time,v\n01/02/2026,1.5\n", "--time-format"),
        ("time,v\n12.5,1.5\n", "--force-time-unit"),
        ("time;v\n2026-03-14;1,234\n", "--thousands"),
        ("time;v\n2026-03-14;1,5\n2026-03-15;12 034,75\n", "--thousands"),
        ("time,v\n2026-03-14,1.5\n2026-03-15,(3.25)\n", "--missing"),
        ("time,v\n2026-03-14,1.5\n2026-03-15,OFF\n", "--missing"),
        (
            "time,site,device,v\n2026-03-14,x,a,1.5\n2026-03-15,y,a,1.5\n2026-03-16,y,b,1.5\n",
            "--row",
        ),
        ("m v=1\nm v=2\n", "--default-time"),
    ] {
        let (code, _, stderr) = follow_import(content.as_bytes());
        assert!(code == 2 && stderr.contains(flag), "{content}: {stderr}");
    }
}

#[test]
fn import_reads_ahead_for_names_and_repeated_hours_before_connecting() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("f");
    let path = file.to_str().expect("temporary paths are UTF-8");
    let csv = "time,v,empty\n2026-10-25 02:00,1,\n2026-10-25 02:30,2,\n";
    let json = "{\"time\":\"2026-03-14T06:00:00Z\",\"v\":1}\n{\"time\":\"2026-03-14T07:00:00Z\",\"late\":1}\n";
    // Exit code 3 says that the file has passed, and the region is unreachable.
    for (content, flag, expected) in [
        (csv, "--timezone=Europe/Berlin", 2),
        (csv, "--timezone=+01:00", 3),
        (csv, "--exclude=typo", 2),
        (csv, "--rename=typo=x", 2),
        (csv, "--exclude=empty", 3),
        (json, "--columns=v,typo", 2),
        (json, "--columns=v,late", 3),
    ] {
        std::fs::write(&file, content).expect("a file can be written");
        let region = ["--address", UNUSED_ADDRESS, "--timeout", "100ms"];
        let (code, _, stderr) = run(&[&["import", path, "--table", "t", flag], &region[..]].concat());
        assert_eq!(code, expected, "{flag}: {stderr}");
    }
}
