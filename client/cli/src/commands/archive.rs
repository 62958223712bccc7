//! `tidemark archive`: runs the program `tidemark-archive` with this command's connection settings.

use crate::connection::{Connection, Settings};
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use clap::{Args, CommandFactory, Parser};
use std::io;
use std::path::PathBuf;
use std::process::Command;

const PROGRAM: &str = "tidemark-archive";

/// Keep a table's changes and its past in a Delta table
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark archive run telemetry --to s3://lake/telemetry --create
  tidemark archive backfill telemetry --to s3://lake/telemetry
  tidemark archive view --from s3://lake/telemetry --dialect duckdb
  tidemark archive maintain s3://lake/telemetry
  tidemark archive help",
    after_help = "\
Runs the program tidemark-archive, from the directory of tidemark or from the PATH, with the profile and the \
connection options of this command."
)]
pub(crate) struct Archive {
    /// The arguments of tidemark-archive
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// The connection options among the program's arguments, which clap has passed over.
#[derive(Debug, Parser)]
#[command(name = "tidemark archive", no_binary_name = true, disable_help_flag = true)]
struct ConnectionFlags {
    #[arg(long)]
    profile: Option<String>,
    #[command(flatten)]
    settings: Settings,
}

pub(crate) fn run(archive: Archive, context: &Context) -> Result<()> {
    let (flags, arguments) = separate(archive.arguments);
    let flags = ConnectionFlags::parse_from(flags);
    let mut global = context.global.clone();
    global.profile = flags.profile.or(global.profile);
    global.connection = flags.settings.expanded()?.or(global.connection.expanded()?);
    execute(&arguments, &Context::new(global))
}

/// Continues as `tidemark-archive`. Returns only if that cannot be started.
pub(crate) fn execute(arguments: &[String], context: &Context) -> Result<()> {
    let Connection { settings, .. } = context.connection()?;
    let mut command = Command::new(program());
    command.args(arguments);
    for (name, value) in settings.variables() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    let error = replace_process(&mut command);
    if error.kind() == io::ErrorKind::NotFound {
        let message = format!("{PROGRAM} is neither in the directory of this program nor on the PATH");
        return Err(Failure::new(ExitStatus::Usage, message).hint("install it: ./x install --archive"));
    }
    Err(Failure::from(error).context(&format!("cannot run {PROGRAM}")))
}

/// Returns the connection options and the rest. If the program got an `--address` of its own, it would send the
/// credentials of the default profile there.
fn separate(arguments: Vec<String>) -> (Vec<String>, Vec<String>) {
    let known = ConnectionFlags::command();
    let (mut flags, mut rest) = (Vec::new(), Vec::new());
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let name = argument.strip_prefix("--").and_then(|text| text.split('=').next());
        let Some(flag) = known
            .get_arguments()
            .find(|flag| name.is_some() && flag.get_long() == name)
        else {
            rest.push(argument);
            continue;
        };
        let has_separate_value = flag.get_action().takes_values() && !argument.contains('=');
        flags.push(argument);
        if has_separate_value {
            flags.extend(arguments.next());
        }
    }
    (flags, rest)
}

/// The one next to this binary comes first, because it is of the same release.
fn program() -> PathBuf {
    let name = format!("{PROGRAM}{}", std::env::consts::EXE_SUFFIX);
    match std::env::current_exe().map(|own| own.with_file_name(&name)) {
        Ok(path) if path.is_file() => path,
        _ => name.into(),
    }
}

#[cfg(unix)]
fn replace_process(command: &mut Command) -> io::Error {
    std::os::unix::process::CommandExt::exec(command)
}

#[cfg(not(unix))]
fn replace_process(command: &mut Command) -> io::Error {
    match command.status() {
        Ok(status) => std::process::exit(status.code().unwrap_or(1)),
        Err(error) => error,
    }
}
