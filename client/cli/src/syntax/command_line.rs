//! Suggested commands that repeat this process's arguments, quoted for a shell.

use tidemark_base::shell::{self, option, quote};

/// The options that choose the cluster and the credentials. Each has a value, which is no secret.
pub(crate) const CONNECTION_OPTIONS: [&str; 9] = [
    "--address",
    "--region-addresses",
    "--expect-region",
    "--cluster",
    "--profile",
    "--ca",
    "--cert",
    "--key",
    "--token-file",
];

/// The current command line with more flags.
pub(crate) fn command_with(flags: &[&str]) -> String {
    with_flags(&arguments(), flags)
}

/// The options that direct another command to the same cluster.
pub(crate) fn connection_options() -> Vec<String> {
    connection_options_in(&arguments())
}

fn arguments() -> Vec<String> {
    let arguments = std::env::args_os().skip(1);
    arguments.map(|word| word.to_string_lossy().into_owned()).collect()
}

fn with_flags(arguments: &[String], flags: &[&str]) -> String {
    let mut words: Vec<String> = arguments.iter().map(|word| quote(word)).collect();
    // After `--`, the flags would be positional arguments.
    let end_of_options = words.iter().position(|word| word == "--").unwrap_or(words.len());
    words.insert(end_of_options, shell::flags(flags));
    format!("tidemark {}", words.join(" "))
}

fn connection_options_in(arguments: &[String]) -> Vec<String> {
    let mut options = Vec::new();
    let mut given = arguments.iter().take_while(|word| *word != "--");
    while let Some(word) = given.next() {
        match word.split_once('=') {
            Some((flag, value)) if CONNECTION_OPTIONS.contains(&flag) => options.push(option(flag, value)),
            None if CONNECTION_OPTIONS.contains(&word.as_str()) => {
                options.extend(given.next().map(|value| option(word, value)));
            }
            _ => {}
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_end_at_two_dashes() {
        let arguments = ["--address", "[::1]:7311", "delete", "--ca=a b", "t", "--", "--key", "m"].map(String::from);
        assert_eq!(
            with_flags(&arguments, &["--yes"]),
            "tidemark --address '[::1]:7311' delete '--ca=a b' t --yes -- --key m"
        );
        assert_eq!(
            connection_options_in(&arguments),
            ["--address '[::1]:7311'", "--ca 'a b'"]
        );
    }
}
