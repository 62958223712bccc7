//! A family as rows and mutations refer to it on the wire.

use std::sync::Arc;
use tidemark_base::{ColumnTypes, FamilyId};

/// What the client needs to encode and decode the cells of one family.
#[derive(Debug)]
pub(crate) struct FamilyView {
    /// Depends on `types`, so cells are never decoded with the types of another family of this name.
    pub(crate) id: FamilyId,
    pub(crate) name: Arc<str>,
    pub(crate) types: ColumnTypes,
}
