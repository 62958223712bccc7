//! `tidemark profile`: saves addresses, expected names and the paths of credentials under a name.

use crate::connection::{Settings, variable};
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::{Printer, print_record};
use crate::profiles::Profiles;
use clap::Subcommand;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;
use tidemark_client::{Client, ErrorKind};

/// The `profile` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a profile from the connection flags, or change those settings of an existing one
    ///
    /// Connects to check the settings, and saves the names of the cluster and its regions, so that later commands
    /// reject any other cluster at these addresses. Environment variables are not saved.
    #[command(before_help = "\
Examples:
  tidemark profile set east --address east-1:7311,east-2:7311 --ca ca.crt --cert admin-ana.crt
  tidemark profile set ingest --address east-1:7311 --region-addresses west-1:7311 --ca ca.crt --token-file token")]
    Set {
        /// Profile name
        name: String,
        /// Save the settings without connecting
        #[arg(long)]
        offline: bool,
    },
    /// List the profiles
    #[command(before_help = "Examples:\n  tidemark profile list")]
    List,
    /// Show a profile's settings
    #[command(before_help = "Examples:\n  tidemark profile show east")]
    Show {
        /// Profile name [default: the selected profile]
        name: Option<String>,
    },
    /// Choose the profile for commands that name neither a profile nor an address
    #[command(before_help = "Examples:\n  tidemark profile use east\n  tidemark profile use --none")]
    Use {
        /// Profile name
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no profile by default
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Remove a profile; the files that it refers to remain
    #[command(before_help = "Examples:\n  tidemark profile remove east")]
    Remove {
        /// Profile name
        name: String,
    },
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    let mut profiles = Profiles::load()?;
    match command {
        Command::Set { name, offline } => set(&profiles, name, offline, context).await,
        Command::List => list(&profiles, context),
        Command::Show { name } => {
            let named = name.or(context.global.profile.clone()).or(variable("TIDEMARK_PROFILE"));
            let name = named.or(profiles.default.clone());
            let name = name.ok_or_else(|| Failure::usage("no profile is selected").hint("tidemark profile list"))?;
            show(&profiles, &name, context)
        }
        Command::Use { name, .. } => {
            name.as_deref().map(|name| profiles.get(name)).transpose()?;
            profiles.default = name;
            profiles.save()?;
            eprintln!("default profile: {}", profiles.default.as_deref().unwrap_or("none"));
            for set in ["TIDEMARK_PROFILE", "TIDEMARK_ADDRESS"] {
                if variable(set).is_some() {
                    eprintln!("warning: the default profile is not used while {set} is set");
                }
            }
            Ok(())
        }
        Command::Remove { name } => {
            profiles.get(&name)?;
            profiles.profiles.remove(&name);
            profiles.default.take_if(|default| *default == name);
            profiles.save()?;
            eprintln!("removed profile {name}");
            Ok(())
        }
    }
}

async fn set(profiles: &Profiles, name: String, offline: bool, context: &Context) -> Result<()> {
    tidemark_base::names::check_name("profile", &name).map_err(|error| Failure::usage(error.to_string()))?;
    let mut settings = context.global.connection.clone().expanded()?;
    for path in settings.paths_mut() {
        *path = std::path::absolute(&*path)?;
    }
    // The path is not shown, because it may be a token that was mistaken for one.
    if settings.token_file.as_ref().is_some_and(|path| !path.exists()) {
        return Err(Failure::usage("the --token-file does not exist").hint("write the token to a file, and name that"));
    }
    let mut settings = settings.or(profiles.get(&name).unwrap_or_default());
    if settings.address.is_empty() {
        return Err(Failure::usage("a new profile needs addresses").hint("add --address HOST:PORT"));
    }
    settings.check()?;
    let regions = settings.regions().into_iter();
    regions
        .fold(settings.options(), |options, region| options.endpoints(region))
        .build()?;
    if !offline {
        let learned = learn_names(&mut settings, context).await;
        learned.map_err(|failure| failure.context("the profile was not saved (--offline skips this check)"))?;
    }
    // Another command may have changed the file while this one was connecting.
    let mut profiles = Profiles::load()?;
    profiles.profiles.insert(name.clone(), settings);
    profiles.save()?;
    if profiles.default.as_ref() != Some(&name) {
        eprintln!("saved; select it with --profile {name}, or make it the default: tidemark profile use {name}");
    }
    show(&profiles, &name, context)
}

/// Connects to each region, and fills in the names that `settings` lacks.
async fn learn_names(settings: &mut Settings, context: &Context) -> Result<()> {
    let mut clusters = Vec::new();
    for (at, region) in settings.regions().into_iter().enumerate() {
        let options = context.with_startup(settings.options().endpoints(region), Duration::MAX);
        match Client::connect(options.build()?).await {
            Ok(client) => {
                if settings.expect_region.len() == at {
                    settings.expect_region.push(client.active_region());
                }
                if client.cluster() == "local" && client.active_region() == "local" {
                    eprintln!("warning: the profile will accept any cluster with the default name; set region.cluster");
                }
                clusters.push(Some(client.cluster()));
            }
            Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => {
                eprintln!(
                    "warning: {} did not respond; repeat this later to check it",
                    error.node()
                );
                clusters.push(None);
            }
            Err(error) => return Err(error.into()),
        }
    }
    // Without TLS, each region may have its own cluster name.
    clusters.dedup();
    if let (None, [cluster]) = (&settings.cluster, &clusters[..]) {
        settings.cluster.clone_from(cluster);
    }
    Ok(())
}

fn list(profiles: &Profiles, context: &Context) -> Result<()> {
    let columns = ["profile", "default", "cluster", "regions", "address", "tls"];
    let mut printer = Printer::stdout(context.format, &columns)?;
    for (name, settings) in &profiles.profiles {
        printer.push(vec![
            name.as_str().into(),
            (profiles.default.as_ref() == Some(name)).into(),
            settings.cluster.clone().into(),
            settings.expect_region.clone().into(),
            settings.address.clone().into(),
            settings.ca.is_some().into(),
        ])?;
    }
    printer.finish()
}

fn show(profiles: &Profiles, name: &str, context: &Context) -> Result<()> {
    let settings = profiles.get(name)?;
    let path = |path: Option<PathBuf>| Value::from(path.map(|path| path.display().to_string()));
    let fields = [
        ("profile", name.into()),
        ("address", settings.address.into()),
        ("region_addresses", settings.region_addresses.into()),
        ("cluster", settings.cluster.into()),
        ("expect_region", settings.expect_region.into()),
        ("ca", path(settings.ca)),
        ("cert", path(settings.cert)),
        ("key", path(settings.key)),
        ("token_file", path(settings.token_file)),
        ("file", path(Some(profiles.path.clone()))),
    ];
    print_record(context.format, &fields)
}
