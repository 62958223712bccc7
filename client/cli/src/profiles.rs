//! The file of named connection profiles. It holds the paths of credentials, never a secret.

use crate::connection::{Settings, variable};
use crate::failure::{Failure, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use tidemark_base::shell::quote;

/// The contents of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Profiles {
    /// The profile for commands that name neither a profile nor an address.
    pub(crate) default: Option<String>,
    pub(crate) profiles: BTreeMap<String, Settings>,
    /// The path of the profiles file. The path is empty if the environment has no place for the file.
    #[serde(skip)]
    pub(crate) path: PathBuf,
}

impl Profiles {
    /// Reads the file. A missing one has no profiles.
    pub(crate) fn load() -> Result<Profiles> {
        let home = variable("HOME").or_else(|| variable("USERPROFILE"));
        let config = variable("XDG_CONFIG_HOME").or_else(|| Some(home? + "/.config"));
        let path = variable("TIDEMARK_PROFILES").or_else(|| Some(config? + "/tidemark/profiles.toml"));
        let path = PathBuf::from(path.unwrap_or_default());
        match std::fs::read_to_string(&path) {
            Ok(text) => Profiles::parse(&text, path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Profiles::parse("", path),
            Err(error) => Err(Failure::usage(format!("cannot read {}: {error}", path.display()))
                .hint("correct its permissions, or name another file in TIDEMARK_PROFILES")),
        }
    }

    pub(crate) fn parse(text: &str, path: PathBuf) -> Result<Profiles> {
        match toml::from_str::<Profiles>(text) {
            Ok(parsed) => Ok(Profiles { path, ..parsed }),
            // The full error quotes the line, into which someone may have pasted a token.
            Err(error) => {
                let before = error.span().and_then(|span| text.get(..span.start));
                let line = before.unwrap_or_default().matches('\n').count() + 1;
                let message = format!("{}, line {line}: {}", path.display(), error.message());
                Err(Failure::usage(message).hint("correct the file, or delete it and run `tidemark profile set`"))
            }
        }
    }

    /// The named profile. Its relative paths start at the file's directory.
    pub(crate) fn get(&self, name: &str) -> Result<Settings> {
        let Some(mut settings) = self.profiles.get(name).cloned() else {
            let names: Vec<&str> = self.profiles.keys().map(String::as_str).collect();
            let hint = if names.is_empty() {
                format!("create it: tidemark profile set {} --address HOST:PORT", quote(name))
            } else {
                format!("use one of: {}", names.join(", "))
            };
            return Err(Failure::usage(format!("there is no profile {name} in {}", self.path.display())).hint(hint));
        };
        for path in settings.paths_mut() {
            *path = self.path.parent().unwrap_or(Path::new("")).join(&*path);
        }
        Ok(settings)
    }

    /// Replaces the file atomically. Only its owner can read it.
    pub(crate) fn save(&self) -> Result<()> {
        self.write().map_err(|error| {
            Failure::from(error)
                .context(&format!("cannot write the profiles to {:?}", self.path))
                .hint("name a writable file in TIDEMARK_PROFILES")
        })
    }

    fn write(&self) -> io::Result<()> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        // Replace the target of a symbolic link, not the link.
        let path = std::fs::canonicalize(&self.path).or_else(|_| std::path::absolute(&self.path))?;
        let directory = path.parent().unwrap_or(Path::new("/"));
        std::fs::create_dir_all(directory)?;
        // A temporary file is created with mode 0600.
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        Ok(())
    }
}
