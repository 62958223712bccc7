//! A tablet's data directory: numbered slots of engine files, and a `CURRENT` file that names the live one.
//!
//! ```text
//! <root>/tablet-9.removed/   left by an interrupted removal of tablet 9; deleted on open
//! <root>/tablet-7.damaged/   the files of a damaged replica, kept until its reseed has caught up
//! <root>/tablet-8.cloning/   a clone that is not complete yet; deleted on open
//! <root>/tablet-7/
//!     DAMAGED, SCRUB   notes, replaced in the same way as CURRENT
//!     CURRENT     "data-3\n". Replaced by writing CURRENT.tmp, fsync, rename, fsync of the directory
//!     data-3/     the live engine's files
//!     data-2/     left by an interrupted or finished snapshot install; deleted
//! ```
//! A slot is complete before `CURRENT` names it, so after a crash `CURRENT` names either the old state or the new
//! one. A crash during initial creation leaves an empty slot and no `CURRENT`. A non-empty slot without
//! `CURRENT` is corruption, and nothing is deleted in that case. Directories have mode 0700, files 0600.

use super::Note;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tidemark_base::TabletId;
use tidemark_engine::EngineError;
use tidemark_runtime::fs::{ReplaceError, replace_file};

const CURRENT: &str = "CURRENT";
const PREFIX: &str = "data-";
/// Extension of the directory of a tablet that is being removed.
const REMOVED: &str = "removed";
/// Extension of a directory that was set aside.
const SET_ASIDE: &str = "damaged";
/// Extension of the directory of a tablet that is being cloned from another.
const CLONING: &str = "cloning";
/// A scratch file that is written and deleted to probe for free space.
const PROBE: &str = "PROBE.tmp";
/// Size of the probe file.
const PROBE_BYTES: usize = 4 << 20;

/// The slots of one tablet.
#[derive(Clone, Debug)]
pub(crate) struct Slots {
    dir: PathBuf,
}

impl Slots {
    /// The slots in `dir`, which need not exist yet.
    pub(crate) fn of(dir: PathBuf) -> Slots {
        Slots { dir }
    }

    /// Returns the directory of the live slot, creating an empty one for a new tablet. Deletes the other
    /// slots, except those for which `keep` returns true because they are still being read.
    pub(crate) fn open(&self, keep: impl Fn(&Path) -> bool) -> Result<PathBuf, EngineError> {
        remove(&self.dir.with_extension(REMOVED));
        remove(&self.dir.with_extension(CLONING));
        make_dir(&self.dir)?;
        let live = match self.current()? {
            Some(slot) => {
                let live = self.path(slot);
                if !live.is_dir() {
                    let text = format!(
                        "{} names {}, which does not exist",
                        self.file().display(),
                        live.display()
                    );
                    return Err(EngineError::Corruption(text));
                }
                live
            }
            None => {
                self.check_never_used()?;
                let first = self.path(1);
                self.sweep(&[], |_| false);
                make_dir(&first)?;
                self.switch(1)?;
                first
            }
        };
        self.sweep(&[&live], keep);
        Ok(live)
    }

    /// True if the tablet has a directory, or if that is unknown.
    pub(crate) fn exists(&self) -> bool {
        self.dir.try_exists().unwrap_or(true)
    }

    /// Creates the tablet's directory in one rename, with a first slot that `checkpoint` writes.
    pub(crate) fn create_from(
        &self,
        checkpoint: impl FnOnce(&Path) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let staged = Slots::of(self.dir.with_extension(CLONING));
        remove(&staged.dir);
        let create = || {
            make_dir(&staged.dir)?;
            checkpoint(&staged.path(1))?;
            staged.switch(1)?;
            fs::rename(&staged.dir, &self.dir).map_err(|e| failed("move", &staged.dir, &e))?;
            self.dir.parent().map_or(Ok(()), sync_dir)
        };
        create().inspect_err(|_| remove(&staged.dir))
    }

    /// Moves a checkpoint in as the next slot, without making it live. Returns its number and directory.
    pub(crate) fn adopt(&self, checkpoint: &Path) -> Result<(u64, PathBuf), EngineError> {
        make_dir(&self.dir)?;
        let next = self.slots()?.into_iter().max().unwrap_or(0) + 1;
        let path = self.path(next);
        fs::rename(checkpoint, &path).map_err(|e| failed("move", checkpoint, &e))?;
        sync_dir(&self.dir)?;
        Ok((next, path))
    }

    /// Undoes [`Slots::adopt`].
    pub(crate) fn undo_adopt(&self, slot: &Path, checkpoint: &Path) -> Result<(), EngineError> {
        let moved = fs::rename(slot, checkpoint);
        moved.map_err(|e| uncertain("move", slot, &e))
    }

    /// Probes for free space by writing a file.
    pub(crate) fn has_free_space(&self) -> bool {
        let path = self.dir.join(PROBE);
        let write = || -> io::Result<()> {
            let mut file = fs::OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&path)?;
            // Not zeros, which a file system may store without using space.
            file.write_all(&vec![0x5a; PROBE_BYTES])?;
            file.sync_all()
        };
        let written = write().is_ok();
        fs::remove_file(&path).is_ok() && written
    }

    /// Makes a slot the live one, durably. With [`EngineError::NoSpace`] the old one is still live.
    pub(crate) fn switch(&self, slot: u64) -> Result<(), EngineError> {
        // Sync the slot's directory entry before `CURRENT` refers to it.
        sync_dir(&self.dir)?;
        let content = format!("{PREFIX}{slot}\n");
        replace_file(&self.file(), content.as_bytes()).map_err(|error| match error {
            ReplaceError::NotReplaced(error) => failed("write", &self.file(), &error),
            ReplaceError::Uncertain(error) => uncertain("replace", &self.file(), &error),
        })
    }

    /// Deletes the tablet's directory. It is renamed first, so that a partial deletion does not look like corruption.
    pub(crate) fn destroy(&self) -> Result<(), EngineError> {
        self.delete_set_aside()?;
        remove(&self.dir.with_extension(CLONING));
        let gone = self.dir.with_extension(REMOVED);
        let remove = || match fs::remove_dir_all(&gone) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(failed("remove", &gone, &e)),
            _ => Ok(()),
        };
        remove()?;
        match fs::rename(&self.dir, &gone) {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(e) => return Err(failed("move", &self.dir, &e)),
        }
        if let Some(parent) = self.dir.parent() {
            sync_dir(parent)?;
        }
        remove()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Durably renames the tablet's directory, if there is one.
    pub(crate) fn set_aside(&self) -> Result<(), EngineError> {
        ignore_missing(fs::rename(&self.dir, self.dir.with_extension(SET_ASIDE)))
            .map_err(|e| failed("move", &self.dir, &e))?;
        self.dir.parent().map_or(Ok(()), sync_dir)
    }

    pub(crate) fn delete_set_aside(&self) -> Result<(), EngineError> {
        let aside = self.dir.with_extension(SET_ASIDE);
        ignore_missing(fs::remove_dir_all(&aside)).map_err(|e| failed("remove", &aside, &e))
    }

    pub(crate) fn read_note(&self, note: Note) -> Result<Option<String>, EngineError> {
        let path = self.note(note);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(failed("read", &path, &e)),
        }
    }

    pub(crate) fn write_note(&self, note: Note, text: Option<&str>) -> Result<(), EngineError> {
        let path = self.note(note);
        let Some(text) = text else {
            let removed = fs::remove_file(&path).and_then(|()| fs::File::open(&self.dir)?.sync_all());
            return ignore_missing(removed).map_err(|e| failed("remove", &path, &e));
        };
        // The damage may be that the directory is gone.
        if note == Note::Damage {
            make_dir(&self.dir)?;
        }
        replace_file(&path, text.as_bytes())
            .map_err(|(ReplaceError::NotReplaced(e) | ReplaceError::Uncertain(e))| failed("write", &path, &e))
    }

    fn note(&self, note: Note) -> PathBuf {
        self.dir.join(match note {
            Note::Damage => "DAMAGED",
            Note::Scrub => "SCRUB",
        })
    }

    fn file(&self) -> PathBuf {
        self.dir.join(CURRENT)
    }

    /// True if there is more than the live slot.
    pub(crate) fn has_other_copy(&self) -> Result<bool, EngineError> {
        for path in [REMOVED, SET_ASIDE, CLONING].map(|extension| self.dir.with_extension(extension)) {
            if path.try_exists().map_err(|e| failed("look for", &path, &e))? {
                return Ok(true);
            }
        }
        let live = self.current()?;
        for entry in fs::read_dir(&self.dir).map_err(|e| failed("list", &self.dir, &e))? {
            let name = entry.map_err(|e| failed("list", &self.dir, &e))?.file_name();
            if name.to_str().and_then(parse).is_some_and(|slot| Some(slot) != live) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn path(&self, slot: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{slot}"))
    }

    fn current(&self) -> Result<Option<u64>, EngineError> {
        let text = match fs::read(self.file()) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(failed("read", &self.file(), &e)),
        };
        match parse(text.trim_end_matches('\n')) {
            Some(slot) if text.ends_with('\n') => Ok(Some(slot)),
            _ => Err(EngineError::Corruption(format!(
                "{} does not name a slot",
                self.file().display()
            ))),
        }
    }

    /// Without `CURRENT`, only empty slots are valid: a crash during initial creation leaves those.
    fn check_never_used(&self) -> Result<(), EngineError> {
        for slot in self.slots()? {
            let path = self.path(slot);
            let mut entries = fs::read_dir(&path).map_err(|e| failed("list", &path, &e))?;
            if entries.next().is_some() {
                return Err(EngineError::Corruption(format!(
                    "{} is missing, but {} holds data: the live slot is unknown",
                    self.file().display(),
                    path.display()
                )));
            }
        }
        Ok(())
    }

    fn slots(&self) -> Result<Vec<u64>, EngineError> {
        let entries = fs::read_dir(&self.dir).map_err(|e| failed("list", &self.dir, &e))?;
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        Ok(names.filter_map(|name| parse(&name)).collect())
    }

    /// Removes slots that are not live. A failure costs space, not correctness, and the next open tries again.
    fn sweep(&self, live: &[&Path], keep: impl Fn(&Path) -> bool) {
        for slot in self.slots().unwrap_or_default() {
            let path = self.path(slot);
            if !live.contains(&&*path) && !keep(&path) {
                remove(&path);
            }
        }
    }
}

/// The tablets that have a directory under `root`, with any extension.
pub(crate) fn tablets_in(root: &Path) -> Result<BTreeSet<TabletId>, EngineError> {
    let entries = fs::read_dir(root).map_err(|e| failed("list", root, &e))?;
    let id = |path: PathBuf| path.file_stem()?.to_str()?.strip_prefix("tablet-")?.parse().ok();
    Ok(entries
        .filter_map(|entry| id(entry.ok()?.path()))
        .map(TabletId)
        .collect())
}

fn parse(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?;
    let slot = digits.parse().ok()?;
    // Accept only the canonical spelling, not "data-01".
    (format!("{slot}") == digits).then_some(slot)
}

/// Deletes an unused slot, logging any failure.
pub(crate) fn remove(path: &Path) {
    if let Err(error) = fs::remove_dir_all(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot delete an old tablet slot until restart");
    }
}

/// Durably creates a directory with mode 0700.
pub(crate) fn make_dir(dir: &Path) -> Result<(), EngineError> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|e| failed("create", dir, &e))?;
    match dir.parent() {
        Some(parent) => sync_dir(parent),
        None => Ok(()),
    }
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn sync_dir(dir: &Path) -> Result<(), EngineError> {
    fs::File::open(dir)
        .and_then(|d| d.sync_all())
        .map_err(|e| failed("sync", dir, &e))
}

fn uncertain(verb: &str, path: &Path, error: &io::Error) -> EngineError {
    EngineError::Poisoned(format!("cannot {verb} {}: {error}", path.display()))
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> EngineError {
    let text = format!("cannot {verb} {}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::StorageFull => EngineError::NoSpace(text),
        _ => EngineError::Io(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(path: &Path, text: &str) {
        fs::write(path.join("mark"), text).unwrap();
    }

    fn marked(path: &Path) -> String {
        fs::read_to_string(path.join("mark")).unwrap()
    }

    #[test]
    fn a_replacement_is_seen_only_once_it_is_switched_to() {
        let root = tempfile::tempdir().unwrap();
        let slots = Slots::of(root.path().join("tablet-7"));
        let first = slots.open(|_| false).unwrap();
        mark(&first, "old");
        assert_eq!(slots.open(|_| false).unwrap(), first);

        let checkpoint = root.path().join("checkpoint");
        fs::create_dir(&checkpoint).unwrap();
        mark(&checkpoint, "new");
        let (number, path) = slots.adopt(&checkpoint).unwrap();
        // Simulate a crash before the switch: the old state opens.
        assert_eq!(marked(&slots.open(|p| p == path).unwrap()), "old");
        assert!(path.exists());
        slots.switch(number).unwrap();
        assert_eq!(marked(&slots.open(|_| false).unwrap()), "new");
        assert!(!first.exists());
        slots.destroy().unwrap();
        slots.destroy().unwrap();
    }

    #[test]
    fn a_corrupt_or_dangling_current_is_reported() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("tablet-7");
        let slots = Slots::of(dir.clone());
        let live = slots.open(|_| false).unwrap();
        fs::remove_dir_all(&live).unwrap();
        let error = slots.open(|_| false).unwrap_err().to_string();
        assert!(error.contains("CURRENT") && error.contains("data-1"), "{error}");
        fs::write(dir.join(CURRENT), "data-x\n").unwrap();
        let error = slots.open(|_| false).unwrap_err();
        assert!(matches!(error, EngineError::Corruption(_)), "{error}");
    }

    #[test]
    fn a_lost_current_is_corruption_and_an_interrupted_creation_is_not() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("tablet-7");
        let slots = Slots::of(dir.clone());
        // A crash before the first CURRENT.
        fs::create_dir_all(dir.join("data-1")).unwrap();
        let live = slots.open(|_| false).unwrap();
        mark(&live, "acknowledged");
        fs::remove_file(dir.join(CURRENT)).unwrap();
        for _ in 0..2 {
            let error = slots.open(|_| false).unwrap_err();
            assert!(matches!(error, EngineError::Corruption(_)), "{error}");
            let text = error.to_string();
            assert!(
                text.contains("tablet-7/CURRENT") && text.contains("tablet-7/data-1"),
                "{text}"
            );
            assert_eq!(marked(&live), "acknowledged");
        }
    }

    #[test]
    fn adopting_a_checkpoint_can_be_undone() {
        let root = tempfile::tempdir().unwrap();
        let slots = Slots::of(root.path().join("tablet-7"));
        let live = slots.open(|_| false).unwrap();
        let checkpoint = root.path().join("checkpoint");
        fs::create_dir(&checkpoint).unwrap();
        mark(&checkpoint, "new");
        for _ in 0..2 {
            let (_, path) = slots.adopt(&checkpoint).unwrap();
            slots.undo_adopt(&path, &checkpoint).unwrap();
            assert_eq!(marked(&checkpoint), "new");
        }
        assert_eq!(slots.open(|_| false).unwrap(), live);
        assert!(slots.has_free_space());
        assert_eq!(fs::read_dir(root.path().join("tablet-7")).unwrap().count(), 2);
    }

    #[test]
    fn a_clone_appears_whole_or_not_at_all() {
        let root = tempfile::tempdir().unwrap();
        let slots = Slots::of(root.path().join("tablet-8"));
        let write = |dir: &Path| {
            fs::create_dir(dir).unwrap();
            mark(dir, "parent");
            assert!(!slots.exists(), "a crash now would leave a part");
            Ok(())
        };
        let failing = |dir: &Path| write(dir).and(Err(EngineError::NoSpace("full".to_owned())));
        slots.create_from(failing).unwrap_err();
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
        // Left by a crash.
        fs::create_dir_all(root.path().join("tablet-8.cloning/data-1")).unwrap();
        slots.create_from(write).unwrap();
        assert_eq!(marked(&slots.open(|_| false).unwrap()), "parent");
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn every_kind_of_directory_counts_as_stored() {
        let root = tempfile::tempdir().unwrap();
        for name in [
            "tablet-7",
            "tablet-8.cloning",
            "tablet-9.removed",
            "tablet-10.damaged",
            "lost+found",
        ] {
            fs::create_dir(root.path().join(name)).unwrap();
        }
        assert_eq!(tablets_in(root.path()).unwrap(), [7, 8, 9, 10].map(TabletId).into());
    }

    #[test]
    fn only_one_spelling_names_a_slot() {
        assert_eq!(parse("data-12"), Some(12));
        for name in ["data-", "data-01", "data--1", "data-1x", "date-1"] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
