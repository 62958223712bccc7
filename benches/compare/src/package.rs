//! Downloads Debian and Maven packages and unpacks them into a cache directory. Nothing is installed, no service is
//! started, and root is not needed.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A directory that caches packages between runs.
#[derive(Clone, Debug)]
pub struct PackageCache {
    dir: PathBuf,
}

/// An unpacked package.
#[derive(Clone, Debug)]
pub struct Package {
    /// Where its files are.
    pub dir: PathBuf,
    /// Its version in the registry.
    pub version: String,
}

impl PackageCache {
    /// A cache in `dir`.
    pub fn new(dir: PathBuf) -> PackageCache {
        PackageCache { dir }
    }

    /// Fetches a Debian package with apt.
    pub fn debian(&self, name: &str) -> Result<Package> {
        let dir = self.dir.join(name);
        let files = dir.join("files");
        if !files.is_dir() {
            std::fs::create_dir_all(&dir)?;
            log_progress(&format!("fetching the Debian package {name}"));
            let fetched = run(Command::new("apt-get").args(["download", name]).current_dir(&dir));
            if fetched.is_err() {
                // The package index may be stale or missing.
                run(Command::new("apt-get").args(["update", "-qq"]))?;
                run(Command::new("apt-get").args(["download", name]).current_dir(&dir))?;
            }
            let unpacked = dir.join("unpacking");
            run(Command::new("dpkg-deb")
                .arg("-x")
                .arg(find_file(&dir, ".deb")?)
                .arg(&unpacked))?;
            // Rename last, so that the directory is complete if it exists.
            std::fs::rename(unpacked, &files)?;
        }
        let deb = find_file(&dir, ".deb")?;
        let file = deb.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let version = file.split('_').nth(1).unwrap_or("?").replace("%3a", ":");
        Ok(Package { dir: files, version })
    }

    /// Fetches a jar from Maven Central.
    pub fn maven(&self, group: &str, artifact: &str, version: &str) -> Result<Package> {
        let dir = self.dir.join(artifact);
        if find_file(&dir, ".jar").is_err() {
            std::fs::create_dir_all(&dir)?;
            log_progress(&format!("fetching {group}:{artifact}:{version} with Maven"));
            run(Command::new("mvn")
                .args(["--batch-mode", "--quiet", "dependency:copy"])
                .args([
                    format!("-Dartifact={group}:{artifact}:{version}"),
                    format!("-DoutputDirectory={}", dir.display()),
                ]))?;
        }
        let version = version_of(&find_file(&dir, ".jar")?, artifact);
        Ok(Package { dir, version })
    }

    /// Fetches a jar and its dependencies from Maven Central into a directory called `name`.
    pub fn maven_library(&self, name: &str, group: &str, artifact: &str, version: &str) -> Result<Package> {
        let lib = self.dir.join(name).join("lib");
        if !lib.is_dir() {
            let unfinished = self.dir.join(name).join("fetching");
            std::fs::create_dir_all(&unfinished)?;
            let pom = self.dir.join(name).join("pom.xml");
            std::fs::write(&pom, project(group, artifact, version))?;
            log_progress(&format!(
                "fetching {group}:{artifact}:{version} and its dependencies with Maven"
            ));
            run(Command::new("mvn")
                .args(["--batch-mode", "--quiet", "--file"])
                .arg(&pom)
                .args(["dependency:copy-dependencies", "-DincludeScope=runtime"])
                .arg(format!("-DoutputDirectory={}", unfinished.display())))?;
            // Rename last, so that the directory is complete if it exists.
            std::fs::rename(unfinished, &lib)?;
        }
        let jars = std::fs::read_dir(&lib)?.filter_map(|entry| Some(entry.ok()?.path()));
        let own = |jar: &PathBuf| {
            jar.file_name()
                .is_some_and(|file| file.to_string_lossy().starts_with(artifact))
        };
        let jar = jars
            .into_iter()
            .find(own)
            .with_context(|| format!("no {artifact} in {}", lib.display()))?;
        Ok(Package {
            version: version_of(&jar, artifact),
            dir: lib,
        })
    }
}

/// A POM with a single dependency.
fn project(group: &str, artifact: &str, version: &str) -> String {
    format!(
        "<project xmlns=\"http://maven.apache.org/POM/4.0.0\"><modelVersion>4.0.0</modelVersion>\
         <groupId>tidemark</groupId><artifactId>compare</artifactId><version>1</version><packaging>pom</packaging>\
         <dependencies><dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId>\
         <version>{version}</version></dependency></dependencies></project>\n"
    )
}

/// The version of the cached jar, which may differ from the requested one.
fn version_of(jar: &Path, artifact: &str) -> String {
    let name = jar.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
    let version = name.strip_prefix(artifact).unwrap_or(name);
    version.trim_start_matches('-').to_owned()
}

/// The first file in `dir` with the given suffix.
pub fn find_file(dir: &Path, suffix: &str) -> Result<PathBuf> {
    let entries = std::fs::read_dir(dir)?.filter_map(|entry| Some(entry.ok()?.path()));
    let mut matching = entries.filter(|path| path.to_string_lossy().ends_with(suffix));
    matching
        .next()
        .with_context(|| format!("no {suffix} in {}", dir.display()))
}

/// Runs a command to completion. On failure, the error includes the first lines of its output.
pub fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("{name} cannot be started"))?;
    let errors = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    let lines: Vec<&str> = errors.lines().filter(|line| !line.trim().is_empty()).collect();
    ensure!(
        output.status.success(),
        "{name} failed: {}",
        lines.iter().take(3).copied().collect::<Vec<_>>().join(" / ")
    );
    Ok(())
}

/// Logs to stderr, because stdout is reserved for the report.
pub fn log_progress(text: &str) {
    eprintln!("compare: {text}");
}
