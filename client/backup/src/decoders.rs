//! The decoders of backup files, for tests/decoders. Inputs get their checksum or compression here, so that changes to
//! them reach the code behind it.

use crate::index::Index;
use crate::lease::Lease;
use crate::manifest::{Manifest, frame_checked, open};
use crate::page::Page;

/// A target, a decoder name, and a function that returns whether the bytes were valid.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// The decoders of this crate.
pub const DECODERS: &[Decoder] = &[
    ("backup-metadata", "manifest", manifest),
    ("backup-metadata", "index", |json| {
        open::<Index>(&frame_checked(json)).is_ok()
    }),
    ("backup-metadata", "lease", |json| {
        open::<Lease>(&frame_checked(json)).is_ok()
    }),
    ("backup-page", "page", page),
];

fn manifest(json: &[u8]) -> bool {
    let _ = open::<Manifest>(json);
    let Ok(manifest) = open::<Manifest>(&frame_checked(json)) else {
        return false;
    };
    std::hint::black_box((manifest.table_cells(), manifest.id.to_string()));
    for part in &manifest.parts {
        std::hint::black_box(manifest.mark(&part.rows));
    }
    let is_known = |family: &crate::manifest::StoredFamily| {
        std::hint::black_box(family.live_at(i64::MIN));
        family.settings().is_some()
    };
    manifest.families.iter().all(is_known)
}

fn page(content: &[u8]) -> bool {
    let file = zstd::bulk::compress(content, 1).unwrap_or_default();
    let Ok(mut page) = Page::open(&file) else {
        return false;
    };
    loop {
        match page.cells.advance() {
            Ok(true) => std::hint::black_box(page.replaced.contains(&page.cells.row)),
            end => return end.is_ok(),
        };
    }
}
