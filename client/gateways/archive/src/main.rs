//! # tidemark-archive: every change of a table, in a Delta table
//!
//! docs/guides/archive.md is its guide, and ADR 103 and ADR 111 give the reasons for its design.
//!
//! ```text
//! change stream -> buffer -> Parquet files -> one Delta commit, which names the stream's token
//! ```
//!
//! **Must not depend on:** server crates, or the contents of a token.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `arguments` | The command line |
//! | `run` | `run`: follows the stream, and starts again after a failure |
//! | `backfill` | `backfill`: archives the cells from before the archive began, day by day |
//! | `transfer` | What both do with a stream: buffer its changes, and commit them with its token |
//! | `links` | Finds regions whose writes cannot reach the archive |
//! | `review` | Checks beside the stream: `coverage` finds rows without an archiver, and `undo` undone deletes |
//! | `expiry` | Finds the readings that expired before the backfill reached them |
//! | `deletes` | Limits a delete to the readings that the table still had |
//! | `buffer` | Sorts changes into files |
//! | `record` | The schema, and the conversions between changes and Arrow |
//! | `delta` | The Delta table, its progress objects and its maintenance |
//! | `metrics` | The metrics, the health check and their listener |
//! | `threads` | Runs blocking work in parallel |
//! | `view` | `view`: the SQL that turns changes into readings |
//! | `replay`, `convert` | `changes` and `convert` |

mod arguments;
mod backfill;
mod buffer;
mod convert;
mod coverage;
mod deletes;
mod delta;
mod error;
mod expiry;
mod limits;
mod links;
mod metrics;
mod record;
mod replay;
mod review;
mod run;
mod threads;
mod transfer;
mod undo;
mod view;

use arguments::{Arguments, Command};
use clap::Parser;
use error::ArchiveError;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;

/// The commands run on the main thread, where the kernel's blocking calls hold up neither connections nor metrics.
#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // The kernel logs each of its steps, and errors that this program handles.
    tidemark_serving::log_to_stderr("info,delta_kernel=off");
    match execute(arguments).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(ArchiveError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(error) => {
            tidemark_serving::say(format_args!("error: {error}"));
            ExitCode::FAILURE
        }
    }
}

async fn execute(arguments: Arguments) -> error::Result<()> {
    let options = || Ok::<_, ArchiveError>(arguments.login.builder()?.build()?);
    match &arguments.command {
        Command::Run(run) => run::run(run, options()?).await,
        Command::Changes(changes) => replay::replay(changes, options()?).await,
        Command::Backfill(backfill) => backfill::backfill(backfill, options()?).await,
        Command::Convert(convert) => convert::convert(convert).await,
        Command::Maintain(maintain) => {
            let report = delta::Archive::open(&maintain.archive)?.maintain(maintain).await?;
            writeln!(std::io::stdout(), "{report}").map_err(ArchiveError::Output)
        }
        Command::View(view) if tidemark_location::may_hold_secret(&view.from) => {
            Err(tidemark_location::OpenError::Secret.into())
        }
        Command::View(view) => {
            write!(std::io::stdout(), "{}", view::statement(view).await).map_err(ArchiveError::Output)
        }
    }
}
