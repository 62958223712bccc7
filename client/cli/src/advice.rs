//! Directs the commands that a message suggests to the cluster that this command has used.
//!
//! After `tidemark --profile west table drop t`, a bare `tidemark table drop t --yes` would reach whichever region the
//! environment names. The nodes and the libraries write advice too, and cannot know the flags. So the CLI appends them
//! to each command in a message just before it prints the message.

use crate::syntax::command_line::{CONNECTION_OPTIONS, connection_options};

const PROGRAM: &str = "tidemark ";
/// These commands contact no node, or would save the flags.
const LOCAL_COMMANDS: [&str; 7] = [
    "cert ca",
    "cert node",
    "cert client",
    "cert admin",
    "cert show",
    "profile",
    "completions",
];
/// What follows a command in a sentence.
const COMMAND_ENDS: [&str; 13] = [
    ";",
    "`",
    ")",
    ", ",
    ". ",
    ": ",
    " (",
    " and ",
    " or ",
    " if ",
    " then ",
    " shows ",
    " reports ",
];

/// The message, with this process's connection options after each suggested command.
pub(crate) fn directed(message: &str) -> String {
    with_options(message, &connection_options().join(" "))
}

fn with_options(message: &str, options: &str) -> String {
    if options.is_empty() {
        return message.to_owned();
    }
    let lines: Vec<String> = message.split('\n').map(|line| direct_line(line, options)).collect();
    lines.join("\n")
}

fn direct_line(line: &str, options: &str) -> String {
    let mut directed = String::new();
    let mut rest = line;
    while let Some(start) = rest.find(PROGRAM) {
        let (before, from_command) = rest.split_at(start);
        let (command, after) = from_command.split_at(command_length(from_command));
        // What follows may belong to that region too, as in "run in west: A, then B".
        if names_a_region(before) {
            break;
        }
        directed.push_str(before);
        directed.push_str(command);
        let starts_a_word = before.is_empty() || before.ends_with([' ', '`', '(']);
        if starts_a_word && !before.ends_with("Usage: ") && lacks_options(command) {
            directed.push(' ');
            directed.push_str(options);
        }
        rest = after;
    }
    directed + rest
}

/// The length of the command with which `text` starts.
fn command_length(text: &str) -> usize {
    let mut is_quoted = false;
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        let rest = &text[at..];
        if is_escaped {
            is_escaped = false;
        } else if c == '\'' {
            is_quoted = !is_quoted;
        } else if !is_quoted {
            if rest == "." || COMMAND_ENDS.iter().any(|end| rest.starts_with(end)) {
                return at;
            }
            is_escaped = c == '\\';
        }
    }
    text.len()
}

fn lacks_options(command: &str) -> bool {
    let arguments = command.strip_prefix(PROGRAM).unwrap_or_default();
    let is_local = LOCAL_COMMANDS.iter().any(|local| arguments.starts_with(local));
    let mut words = arguments.split([' ', '=', '\'']);
    !arguments.is_empty() && !is_local && !words.any(|word| CONNECTION_OPTIONS.contains(&word))
}

/// True for text that says where to run a command: "run in west", "in the good region", "run there".
fn names_a_region(text: &str) -> bool {
    let words: Vec<&str> = text.split_whitespace().collect();
    for (at, word) in words.iter().enumerate() {
        let follows_run = words[..at].ends_with(&["run"]);
        let is_place = match (*word, &words[at + 1..]) {
            ("there:" | "there,", _) | ("there", ["too," | "too:", ..]) => true,
            ("there", _) => follows_run,
            ("in", ["this", ..]) => false,
            ("in", next @ [first, ..]) => {
                follows_run || first.ends_with(':') || next.iter().take(3).any(|word| word.starts_with("region"))
            }
            _ => false,
        };
        if is_place {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `@` marks the places at which the options are expected.
    fn check(marked: &str) {
        let directed = with_options(&marked.replace('@', ""), "--profile west");
        assert_eq!(directed, marked.replace('@', " --profile west"));
    }

    #[test]
    fn each_command_gets_the_options_at_its_end() {
        check("next:  tidemark table drop t --yes@");
        check("paused (see: tidemark replication status t@); to resume: tidemark replication resume t@.");
        check("run `tidemark rollup accept r@`, or tidemark rollup stop r@, then repeat");
        check(r"to continue: tidemark rollup create r --column 'm:it'\''s; a (b)' --window 1d@");
        check("to disable it in this region only: tidemark replication disable t --peer east --local-only@");
        check("run in east: tidemark cluster health\n  next: tidemark node list@");
    }

    #[test]
    fn a_command_for_another_region_gets_none() {
        check("see: tidemark dr status t@; or run in region east: tidemark dr failover t, then tidemark table list");
        check("upgrade east, run there: tidemark cluster finalize");
        check("in the region whose data is intact: tidemark replication resync t --peer OTHER");
        check("restore the witness, and see in east: tidemark dr status");
        check("tidemark review list t --address east:7311");
    }

    #[test]
    fn other_text_is_unchanged() {
        check("tidemark --profile west table drop t --yes");
        check("make it the default: tidemark profile use west");
        check("Usage: tidemark get <TABLE> <ROW>");
        check("cannot read /etc/tidemark now; run tidemarkd or tidemark-hbase");
    }
}
