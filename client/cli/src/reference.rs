//! Generates docs/reference/cli.md from the clap definitions, and tests that the checked-in page is current.

use crate::args::{Cli, HELP};
use clap::{Command, CommandFactory};
use std::path::Path;

/// The width of the help text on the page, regardless of the terminal.
const WIDTH: usize = 110;

const INTRODUCTION: &str = "\
# CLI reference

<!-- Generated from the clap definitions in client/cli/src. Do not edit; run `./x docs`. -->

The help text of every `tidemark` command. The global options are listed once, under [tidemark](#tidemark). See
[CLI conventions](cli-conventions.md) for output formats, exit codes and the syntax of bytes and times.

";

fn render() -> String {
    let mut root = Cli::command().term_width(WIDTH).disable_help_subcommand(true);
    root.build();
    let globals = root.get_arguments().filter(|arg| arg.is_global_set());
    let globals: Vec<&str> = globals.map(|arg| arg.get_id().as_str()).collect();

    let mut page = INTRODUCTION.to_owned();
    for command in root.get_subcommands() {
        let name = command.get_name();
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let summary = about.split(';').next().unwrap_or_default();
        page += &format!("- [{name}](#tidemark-{name}): {summary}\n");
    }
    let with_options = root.clone().help_template(format!("{HELP}\n\nOptions:\n{{options}}"));
    render_command(&mut page, &with_options, &["tidemark"], &globals);
    page
}

/// Appends the sections of a command and its subcommands.
fn render_command(page: &mut String, command: &Command, path: &[&str], globals: &[&str]) {
    let mut shown = command.clone().term_width(WIDTH);
    if path.len() > 1 {
        shown = shown.mut_args(|arg| {
            let id = arg.get_id().as_str();
            let hide = arg.is_hide_set() || id == "help" || globals.contains(&id);
            arg.hide(hide)
        });
    }
    let level = if path.len() > 2 { "###" } else { "##" };
    *page += &format!("\n{level} {}\n\n```text\n", path.join(" "));
    let help = shown.render_long_help().to_string();
    let mut previous = "";
    for line in help.trim_end().lines().map(str::trim_end) {
        if !(line.is_empty() && previous.is_empty()) {
            *page += &format!("{line}\n");
        }
        previous = line;
    }
    *page += "```\n";
    for subcommand in command.get_subcommands().filter(|command| !command.is_hide_set()) {
        render_command(page, subcommand, &[path, &[subcommand.get_name()]].concat(), globals);
    }
}

#[test]
fn reference_page_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/cli.md");
    let page = render();
    if std::env::var_os("UPDATE").is_some_and(|value| value == "1") {
        std::fs::write(&path, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(&path).is_ok_and(|current| current == page),
        "docs/reference/cli.md is out of date: run `./x docs`, or this test with UPDATE=1"
    );
}
