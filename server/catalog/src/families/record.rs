//! A family as the catalog stores it.

use crate::families::spec::FamilySpec;
use crate::families::stamp::Stamps;
use tidemark_base::FamilyId;
use tidemark_base::schema::FamilySettings;

/// One family of a table with the generation that its id is derived from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilyRecord {
    /// The settings that tablets receive.
    pub settings: FamilySettings,
    /// 0 for the first family of that name, one more after each drop.
    pub generation: u32,
    /// When its mutable settings were last changed, in any region.
    pub stamps: Stamps,
}

impl FamilyRecord {
    /// The request that creates a family with these settings.
    pub fn spec(&self) -> FamilySpec {
        let settings = &self.settings;
        FamilySpec {
            name: settings.name.clone(),
            types: Some(settings.types.clone()),
            ttl_micros: settings.ttl_micros,
            max_versions: settings.max_versions,
            compression: settings.compression,
            layout: Some(settings.layout),
        }
    }

    /// The ID, unless it follows from name and generation alone.
    pub(crate) fn typed_id(&self) -> Option<FamilyId> {
        self.settings.types.is_typed().then_some(self.settings.id)
    }
}
