//! `tidemark-sql`: read-only SQL over the PostgreSQL protocol (ADR 74). docs/guides/sql.md describes its use.
//!
//! ```text
//! client ─▶ frontend: TLS, login ─▶ a backend process per connection ─▶ binder ─▶ rules ─▶ scan ─▶ tidemark-client
//! ```
//! **Must not depend on:** server crates. It has no credentials of its own, and decides no access.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `frontend` | The listener; starts, cancels and ends backends, and relays their bytes |
//! | `backend` | One connection: statements, portals, parameters, settings and limits |
//! | `query` | Looks up the relations and columns that a statement names, and runs it |
//! | `binder` | From SQL to a plan, by PostgreSQL's rules for names and types |
//! | `functions`, `types` | PostgreSQL's functions and types |
//! | `rules` | Optimizer rules that move work to the nodes |
//! | `scan` | Relations, and the requests that read them |
//!
//! When you add a pushdown, add its shape to tests/test_random.py, which checks that it changes no answer.

mod arguments;
mod backend;
mod binder;
mod error;
mod frontend;
mod functions;
mod limits;
mod query;
mod rules;
mod scan;
mod types;
mod watchdog;

use arguments::Arguments;
use clap::Parser;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    tidemark_serving::log_to_stderr("info");
    let run = if arguments.backend { backend::run } else { frontend::run };
    run(arguments).unwrap_or_else(|error| {
        tidemark_serving::say(format_args!("error: {error:#}"));
        ExitCode::FAILURE
    })
}
