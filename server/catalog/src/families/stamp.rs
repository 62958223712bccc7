//! The stamps that decide which change of a setting wins a merge.
//!
//! The serde attributes define the stored format; see the `codec` module before changing a name.

use crate::serde_adapter::is_default;
use serde::{Deserialize, Serialize};
use tidemark_base::RegionId;

/// Orders the changes of one setting. The value that a family or table is created with has the default stamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// Milliseconds since the Unix epoch, or more if the replaced stamp was not below that.
    pub ms: u64,
    /// The ID of the region that made the change.
    pub region: u16,
}

impl Stamp {
    /// The stamp of a change that is made now.
    pub fn new(now_ms: u64, region: RegionId) -> Stamp {
        Stamp {
            ms: now_ms,
            region: region.0,
        }
    }

    /// This stamp, advanced if necessary to exceed `replaced`. A fast clock thus cannot block later changes.
    pub(crate) fn above(self, replaced: Stamp) -> Stamp {
        let ms = self.ms.max(replaced.ms.saturating_add(1));
        Stamp { ms, ..self }
    }
}

/// The stamps of a family's mutable settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Stamps {
    /// The stamp of the TTL.
    #[serde(skip_serializing_if = "is_default")]
    pub ttl: Stamp,
    /// The stamp of the version limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_versions: Stamp,
    /// The stamp of the compression.
    #[serde(skip_serializing_if = "is_default")]
    pub compression: Stamp,
    /// The stamp of the setting that makes types automatic.
    #[serde(skip_serializing_if = "is_default")]
    pub auto_types: Stamp,
    /// The stamp of the setting that makes this the default family.
    #[serde(skip_serializing_if = "is_default")]
    pub is_default: Stamp,
    /// The stamp of the last removal of automatic types. It needs cluster version 3.
    #[serde(skip_serializing_if = "is_default")]
    pub forgot_types: Stamp,
    /// Cells with earlier timestamps may have been lost to a shorter TTL or a lower version limit than the family has
    /// now. In milliseconds since the Unix epoch; it only rises.
    #[serde(skip_serializing_if = "is_default")]
    pub expired_until_ms: u64,
}
