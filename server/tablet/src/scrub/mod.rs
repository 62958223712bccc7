//! A replica's part in the scrub (ADR 37). The `control` crate schedules the steps and judges their results.
//!
//! | Module | Contents |
//! |---|---|
//! | `files` | verifies the replica's files against their checksums, a few at a time |
//! | `slice` | digests the same slice of cells on every replica |
//! | `feed` | holds back a feed record that does not decode until the replicas have been asked for theirs |
//! | `open_slices`, `disputes` | what a replica keeps in memory for those two |

pub(crate) mod disputes;
mod feed;
mod files;
pub(crate) mod open_slices;
mod slice;

pub use files::FilesVerified;
