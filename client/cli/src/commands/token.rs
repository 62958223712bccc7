//! `tidemark token`: creates, lists and revokes API tokens.

use super::access::{permission_arg, source, time, warn};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::Printer;
use crate::syntax::time::{duration_arg, format_duration};
use clap::{Args, Subcommand};
use std::io::Write;
use std::time::Duration;
use tidemark_client::{Permission, Privilege};

/// The `token` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(Create),
    /// List the API tokens
    #[command(before_help = "Examples:\n  tidemark token list")]
    List {
        /// Include the revoked tokens
        #[arg(long)]
        all: bool,
    },
    /// Revoke an API token permanently: here, and on the shared tables in the peer regions
    #[command(before_help = "Examples:\n  tidemark token revoke ingest --yes")]
    Revoke {
        /// The token's name or ID
        token: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Create an API token and print its secret, which cannot be shown again
#[derive(Debug, Args)]
#[command(before_help = "\
Examples:
  tidemark token create ingest --grant write:telemetry --expires 90d > ingest.token
  tidemark token create prometheus --grant monitor > prometheus.token")]
pub(crate) struct Create {
    /// A name that no active token has
    name: String,
    /// A permission on a table, or on the cluster with * as the table; monitor needs none. Repeatable
    #[arg(long, value_name = "PERMISSION:TABLE", value_parser = privilege_arg)]
    grant: Vec<Privilege>,
    /// How long the token is valid [default: forever]
    #[arg(long, value_name = "DURATION", value_parser = duration_arg)]
    expires: Option<Duration>,
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    match command {
        Command::Create(command) => create(command, context).await,
        Command::List { all } => list(all, context).await,
        Command::Revoke { token, yes } => {
            // The messages below repeat the argument.
            if token.starts_with("tmk_") {
                return Err(Failure::usage("this is a token's secret, not its name")
                    .hint("find the name with: tidemark access whoami --token-file FILE"));
            }
            let consequences = [
                "it is rejected from now on, and its open streams end; this cannot be undone",
                "in a peer region it loses only the tables shared with this one; if it has more, revoke it there too",
            ];
            confirm(
                &format!("revoking token {token}"),
                &consequences.map(str::to_owned),
                yes,
            )?;
            let warnings = context.admin().await?.revoke_token(&token).await?;
            eprintln!("revoked token {token}");
            warn(&warnings);
            Ok(())
        }
    }
}

async fn create(Create { name, grant, expires }: Create, context: &Context) -> Result<()> {
    let token = context.admin().await?.create_token_with(&name, expires, &grant).await?;
    writeln!(std::io::stdout(), "{}", token.secret.expose())?;
    let validity = expires.map_or("does not expire".to_owned(), |ttl| {
        format!("expires in {}", format_duration(ttl))
    });
    eprintln!("created token {name}, which {validity}; store the secret now, because it cannot be shown again");
    if grant.is_empty() {
        eprintln!("it has no access yet: tidemark access grant read --to token:{name} --table TABLE");
    }
    warn(&token.warnings);
    Ok(())
}

async fn list(all: bool, context: &Context) -> Result<()> {
    let list = context.admin().await?.list_access().await?;
    let mut printer = Printer::stdout(context.format, &["name", "id", "state", "created", "expires", "source"])?;
    for token in list.tokens.into_iter().filter(|token| all || !token.is_revoked) {
        let state = if token.is_revoked {
            "revoked"
        } else if token.is_expired {
            "expired"
        } else {
            "active"
        };
        printer.push(vec![
            token.name.into(),
            token.id.into(),
            state.into(),
            time(Some(token.created_ms)),
            time(token.expires_ms),
            source(&token.via),
        ])?;
    }
    printer.finish()?;
    warn(&list.warnings);
    Ok(())
}

/// A forgotten table must not turn into a grant on the cluster.
fn privilege_arg(text: &str) -> std::result::Result<Privilege, String> {
    match text.split_once(':') {
        Some((permission, table)) => Ok(Privilege::new(
            permission_arg(permission)?,
            (table != "*").then_some(table),
        )),
        None => match permission_arg(text)? {
            Permission::Monitor => Ok(Privilege::new(Permission::Monitor, None)),
            _ => Err(format!(
                "name the table, as in {text}:telemetry, or write '{text}:*' for the cluster"
            )),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_on_the_cluster_must_be_explicit() {
        let parsed = |text| privilege_arg(text).map(|privilege| privilege.to_string());
        assert_eq!(parsed("write:telemetry").unwrap(), "write:telemetry");
        assert_eq!(privilege_arg("read:*").unwrap().table, None);
        assert_eq!(parsed("monitor").unwrap(), "monitor:*");
        assert!(parsed("write").is_err() && parsed("fly:telemetry").is_err());
    }
}
