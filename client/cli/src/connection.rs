//! Where and as whom to connect: the flags, the environment and a profile, in this order of precedence.

use crate::failure::{Failure, Result};
use crate::profiles::Profiles;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::path::PathBuf;
use tidemark_client::{ClientOptions, ClientOptionsBuilder, ConnectionString, RegionEndpoints, Secret, TlsFiles};

const DEFAULT_ADDRESS: &str = "127.0.0.1:7311";
const HEADING: &str = "Connection options";

/// The connection settings of one source. clap does not read the variables, because it would not say which source a
/// value came from, and would show the values in the help.
#[derive(Clone, Debug, Default, PartialEq, Args, Serialize, Deserialize)]
#[command(about = None, long_about = None)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    /// Comma-separated addresses (host:port) of any nodes of the region, or of its load balancer; or a tidemark://
    /// connection string [env: TIDEMARK_ADDRESS] [default: 127.0.0.1:7311]
    #[arg(long, global = true, value_delimiter = ',', help_heading = HEADING)]
    pub(crate) address: Vec<String>,
    /// Comma-separated addresses of a second region, for failover of reads and writes [env: TIDEMARK_REGION_ADDRESSES]
    #[arg(long, global = true, value_delimiter = ',', help_heading = HEADING)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) region_addresses: Vec<String>,
    /// The addresses of a third and later regions, which only a connection string can give.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    further_regions: Vec<Vec<String>>,
    /// The regions are those of a connection string, so no other source adds to them.
    #[arg(skip)]
    #[serde(skip)]
    has_all_regions: bool,
    /// Has no effect; accepted for existing scripts and profiles
    #[arg(long, global = true, hide = true)]
    #[serde(skip_serializing)]
    load_balanced: bool,
    /// Name of the cluster that the servers must belong to [env: TIDEMARK_CLUSTER]
    #[arg(long, global = true, value_name = "NAME", help_heading = HEADING)]
    pub(crate) cluster: Option<String>,
    /// Name of the region at --address and, after a comma, of the one at --region-addresses
    /// [env: TIDEMARK_EXPECT_REGION]
    #[arg(long, global = true, value_name = "NAME", value_delimiter = ',', help_heading = HEADING)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) expect_region: Vec<String>,
    /// CA certificate that the servers' certificates are signed with; turns on TLS [env: TIDEMARK_CA]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate to authenticate with [env: TIDEMARK_CERT]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    pub(crate) cert: Option<PathBuf>,
    /// Its private key [env: TIDEMARK_KEY] [default: the certificate's path with .key]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING, allow_hyphen_values = true)]
    pub(crate) key: Option<PathBuf>,
    /// File with an API token or JWT to authenticate with [env: TIDEMARK_TOKEN_FILE, or the token in TIDEMARK_TOKEN]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    pub(crate) token_file: Option<PathBuf>,
    /// Only from the environment: other users can see a process's arguments, and a profile holds no secret.
    #[arg(skip)]
    #[serde(skip)]
    token: Option<Secret>,
}

impl Settings {
    fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Settings {
        let list = |name| variable(name).map_or_else(Vec::new, |text| text.split(',').map(str::to_owned).collect());
        let path = |name| variable(name).map(PathBuf::from);
        Settings {
            address: list("TIDEMARK_ADDRESS"),
            region_addresses: list("TIDEMARK_REGION_ADDRESSES"),
            cluster: variable("TIDEMARK_CLUSTER"),
            expect_region: list("TIDEMARK_EXPECT_REGION"),
            ca: path("TIDEMARK_CA"),
            cert: path("TIDEMARK_CERT"),
            key: path("TIDEMARK_KEY"),
            token_file: path("TIDEMARK_TOKEN_FILE"),
            token: variable("TIDEMARK_TOKEN").map(Secret::from),
            ..Settings::default()
        }
    }

    /// Replaces a connection string in `address` by its settings.
    pub(crate) fn expanded(mut self) -> Result<Settings> {
        let Some(all) = ConnectionString::detect(&self.address.join(","))? else {
            return Ok(self);
        };
        if !self.region_addresses.is_empty() || !self.expect_region.is_empty() {
            let failure = Failure::usage("a connection string names all regions");
            return Err(failure.hint("remove --region-addresses and --expect-region, or their variables"));
        }
        complete("cluster", &mut self.cluster, all.cluster)?;
        complete("ca", &mut self.ca, all.ca)?;
        complete("cert", &mut self.cert, all.cert)?;
        complete("key", &mut self.key, all.key)?;
        complete("token-file", &mut self.token_file, all.token_file)?;
        self.expect_region = all.regions.iter().filter_map(|region| region.name.clone()).collect();
        let mut addresses = all.regions.into_iter().map(|region| region.addresses);
        self.address = addresses.next().unwrap_or_default();
        self.region_addresses = addresses.next().unwrap_or_default();
        self.further_regions = addresses.collect();
        self.has_all_regions = true;
        Ok(self)
    }

    /// Takes what is missing from `lower`. The certificate and the token come from one source, so that a command never
    /// acts under a more powerful identity than the one it was given.
    pub(crate) fn or(self, mut lower: Settings) -> Settings {
        if self.has_all_regions || (lower.has_all_regions && !self.address.is_empty()) {
            lower.region_addresses.clear();
            lower.expect_region.clear();
            lower.further_regions.clear();
        }
        let list = |own: Vec<String>, lower| if own.is_empty() { lower } else { own };
        let (cert, key, token_file, token) = match (&self.cert, &self.token_file, &self.token) {
            (None, None, None) => (lower.cert, self.key.or(lower.key), lower.token_file, lower.token),
            _ => (self.cert, self.key, self.token_file, self.token),
        };
        Settings {
            address: list(self.address, lower.address),
            region_addresses: list(self.region_addresses, lower.region_addresses),
            further_regions: if self.further_regions.is_empty() {
                lower.further_regions
            } else {
                self.further_regions
            },
            has_all_regions: self.has_all_regions || lower.has_all_regions,
            load_balanced: false,
            cluster: self.cluster.or(lower.cluster),
            expect_region: list(self.expect_region, lower.expect_region),
            ca: self.ca.or(lower.ca),
            cert,
            key,
            token_file,
            token,
        }
    }

    /// The paths of the credentials.
    pub(crate) fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.ca, &mut self.cert, &mut self.key, &mut self.token_file]
            .into_iter()
            .flatten()
    }

    /// Rejects combinations in which a setting would be ignored.
    pub(crate) fn check(&self) -> Result<()> {
        let mut paths = [&self.ca, &self.cert, &self.key, &self.token_file]
            .into_iter()
            .flatten();
        let (problem, hint) = if paths.any(|path| tidemark_tls::is_file_contents(path)) {
            (
                "the contents of a key or certificate were given in place of its path",
                "give the file's path",
            )
        } else if self.cert.is_some() && self.ca.is_none() {
            ("a client certificate needs TLS", "add --ca with the CA certificate")
        } else if self.key.is_some() && self.cert.is_none() {
            ("a key was given without a certificate", "add --cert")
        } else if self.token.is_some() && self.token_file.is_some() {
            ("both TIDEMARK_TOKEN and TIDEMARK_TOKEN_FILE are set", "unset one")
        } else if self.expect_region.len() > self.regions().len() {
            (
                "--expect-region names more regions than there are addresses for",
                "give one name for --address, and one for --region-addresses",
            )
        } else {
            return Ok(());
        };
        Err(Failure::usage(problem).hint(hint))
    }

    /// The regions, in order of preference.
    pub(crate) fn regions(&self) -> Vec<RegionEndpoints> {
        let first = if self.address.is_empty() {
            vec![DEFAULT_ADDRESS.to_owned()]
        } else {
            self.address.clone()
        };
        let lists = [first, self.region_addresses.clone()]
            .into_iter()
            .chain(self.further_regions.clone())
            .enumerate();
        let regions = lists.map(|(at, addresses)| RegionEndpoints::new(self.expect_region.get(at).cloned(), addresses));
        regions.filter(|region| !region.addresses.is_empty()).collect()
    }

    /// The environment that gives another program these settings. `None` is a variable that must not be set.
    pub(crate) fn variables(&self) -> [(&'static str, Option<OsString>); 9] {
        let list = |items: &[String]| (!items.is_empty()).then(|| items.join(",").into());
        let path = |path: &Option<PathBuf>| path.clone().map(OsString::from);
        let mut regions = [&self.address, &self.region_addresses, &self.expect_region].map(|items| list(items));
        // Only a connection string can give a third region.
        if !self.further_regions.is_empty() {
            let text = |it: RegionEndpoints| format!("{}={}", it.name.unwrap_or_default(), it.addresses.join(","));
            let all: Vec<String> = self.regions().into_iter().map(text).collect();
            regions = [Some(format!("tidemark://{}", all.join("/")).into()), None, None];
        }
        let [address, region_addresses, expect_region] = regions;
        [
            ("TIDEMARK_ADDRESS", address),
            ("TIDEMARK_REGION_ADDRESSES", region_addresses),
            ("TIDEMARK_EXPECT_REGION", expect_region),
            ("TIDEMARK_CLUSTER", self.cluster.clone().map(OsString::from)),
            ("TIDEMARK_CA", path(&self.ca)),
            ("TIDEMARK_CERT", path(&self.cert)),
            ("TIDEMARK_KEY", path(&self.key)),
            ("TIDEMARK_TOKEN_FILE", path(&self.token_file)),
            ("TIDEMARK_TOKEN", self.token.as_ref().map(|token| token.expose().into())),
        ]
    }

    /// Client options with the credentials and the expected cluster, and no region yet.
    pub(crate) fn options(&self) -> ClientOptionsBuilder {
        let mut options = ClientOptions::builder();
        if let Some(cluster) = &self.cluster {
            options = options.cluster(cluster);
        }
        if let Some(ca) = self.ca.clone() {
            let (cert, key) = (self.cert.clone(), self.key.clone());
            options = options.tls(TlsFiles { ca, cert, key });
        }
        match (&self.token_file, &self.token) {
            (Some(path), _) => options.token_file(path),
            (None, Some(token)) => options.token(token.clone()),
            (None, None) => options,
        }
    }
}

/// Takes a connection string's value, unless the same source has another.
fn complete<T: PartialEq>(name: &str, own: &mut Option<T>, given: Option<T>) -> Result<()> {
    if own.is_none() {
        *own = given;
    } else if given.is_some() && *own != given {
        return Err(Failure::usage(format!("--{name} differs from the connection string")).hint("remove one of them"));
    }
    Ok(())
}

/// The settings from all sources.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) settings: Settings,
    /// The profile that contributed to them.
    pub(crate) profile: Option<String>,
    /// Whether a variable replaces the addresses of a profile that was asked for by name, which is easy to overlook.
    pub(crate) is_redirected: bool,
}

impl Connection {
    /// Combines the flags with this process's environment and profiles.
    pub(crate) fn resolve(flags: &Settings, profile: Option<&str>) -> Result<Connection> {
        Connection::resolve_from(flags, profile, variable, Profiles::load)
    }

    fn resolve_from(
        flags: &Settings,
        profile: Option<&str>,
        variable: impl Fn(&str) -> Option<String>,
        load: impl FnOnce() -> Result<Profiles>,
    ) -> Result<Connection> {
        let mut profile = profile.map(str::to_owned).or_else(|| variable("TIDEMARK_PROFILE"));
        let mut settings = flags
            .clone()
            .expanded()?
            .or(Settings::from_environment(variable).expanded()?);
        let is_redirected = profile.is_some() && flags.address.is_empty() && !settings.address.is_empty();
        // The default profile's credentials are for its own addresses only.
        if profile.is_some() || settings.address.is_empty() {
            let profiles = load()?;
            profile = profile.or(profiles.default.clone());
            if let Some(name) = &profile {
                settings = settings.or(profiles.get(name)?);
            }
        }
        settings.check()?;
        Ok(Connection {
            settings,
            profile,
            is_redirected,
        })
    }
}

/// The value of an environment variable, unless it is empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROFILES: &str = r#"
        default = "prod"
        [profiles.prod]
        address = ["prod:1"]
        load_balanced = true
        cluster = "prod"
        ca = "/ca.crt"
        cert = "/admin.crt"
        key = "/admin.pem"
    "#;

    fn resolve(flags: Settings, profile: Option<&str>, variables: &[(&str, &str)]) -> Result<Settings> {
        let variable = |name: &str| {
            variables
                .iter()
                .find(|(key, _)| *key == name)
                .map(|(_, v)| v.to_string())
        };
        let load = || Profiles::parse(PROFILES, "/profiles.toml".into());
        Ok(Connection::resolve_from(&flags, profile, variable, load)?.settings)
    }

    fn at(address: &str) -> Settings {
        Settings {
            address: vec![address.to_owned()],
            ..Settings::default()
        }
    }

    #[test]
    fn flags_override_the_environment_which_overrides_the_profile() {
        let variables = [("TIDEMARK_ADDRESS", "variable:1"), ("TIDEMARK_CA", "/other.crt")];
        let settings = resolve(at("flag:1"), Some("prod"), &variables).unwrap();
        assert_eq!(settings.address, ["flag:1"]);
        assert_eq!(settings.ca, Some("/other.crt".into()));
        assert_eq!(settings.cert, Some("/admin.crt".into()));
        assert_eq!(settings.cluster.as_deref(), Some("prod"));
    }

    #[test]
    fn the_default_profile_is_not_used_with_other_addresses() {
        assert_eq!(resolve(Settings::default(), None, &[]).unwrap().address, ["prod:1"]);
        assert_eq!(resolve(at("x:1"), None, &[]).unwrap(), at("x:1"));
        let variables = [("TIDEMARK_ADDRESS", "x:1")];
        assert_eq!(resolve(Settings::default(), None, &variables).unwrap(), at("x:1"));
    }

    #[test]
    fn a_connection_string_has_all_regions_and_its_own_identity() {
        let text = "tidemark://east=a:1,b:1/west=c:1/north=d:1?token_file=t";
        let variables = [("TIDEMARK_ADDRESS", text)];
        let settings = resolve(Settings::default(), Some("prod"), &variables).unwrap();
        assert_eq!(settings.regions(), text.parse::<ConnectionString>().unwrap().regions);
        assert_eq!((settings.token_file, settings.cert), (Some("t".into()), None));
        assert_eq!(
            resolve(at("c:1"), None, &variables).unwrap().regions(),
            at("c:1").regions()
        );
        assert!(resolve(Settings::default(), None, &[variables[0], ("TIDEMARK_TOKEN_FILE", "u")]).is_err());
    }

    #[test]
    fn the_variables_give_another_program_the_same_settings() {
        for address in ["a:1,b:1", "tidemark://e=a:1/w=b:1", "tidemark://e=a:1,b:1/w=c:1/n=d:1"] {
            let settings = resolve(at(address), Some("prod"), &[]).unwrap();
            let variables = settings.variables();
            let value = |name: &str| variables.iter().find(|it| it.0 == name)?.1.clone()?.into_string().ok();
            let read = Settings::from_environment(value).expanded().unwrap();
            assert_eq!((read.variables(), read.ca), (variables, settings.ca));
        }
    }

    #[test]
    fn a_token_replaces_the_certificate_of_the_profile() {
        let settings = resolve(Settings::default(), None, &[("TIDEMARK_TOKEN", "tmk_x")]).unwrap();
        assert!(settings.token.is_some() && settings.ca.is_some());
        assert_eq!((settings.cert, settings.key), (None, None));
    }

    #[test]
    fn settings_that_would_be_ignored_are_errors() {
        let cases: [&[(&str, &str)]; 4] = [
            &[("TIDEMARK_CERT", "a.crt")],
            &[("TIDEMARK_CA", "ca.crt"), ("TIDEMARK_KEY", "a.key")],
            &[("TIDEMARK_TOKEN", "a"), ("TIDEMARK_TOKEN_FILE", "b")],
            &[("TIDEMARK_EXPECT_REGION", "east,west")],
        ];
        for variables in cases {
            assert!(resolve(at("x:1"), None, variables).is_err(), "{variables:?}");
        }
    }
}
