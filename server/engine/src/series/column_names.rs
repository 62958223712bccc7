//! [`ColumnNames`]: the columns that a slice of the head may hold, so that a read of latest values can skip it.
//!
//! ```text
//! names := 0x00 if they are too many | 0x01 (family u32 | qualifier slice)*
//! ```

use super::pieces::{Unit, for_each_unit};
use super::segment::Segment;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::FamilyId;
use tidemark_base::codec::{Malformed, Reader, put_slice};

/// A read compares them all.
const NAMES_MAX: usize = 256;

/// A set of families and qualifiers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ColumnNames {
    families: BTreeMap<FamilyId, BTreeSet<Vec<u8>>>,
    count: usize,
    /// The shape of raw points whose columns are known to be included. Nearly all points repeat it.
    known_shape: (FamilyId, Vec<u8>),
}

impl ColumnNames {
    /// True if it stands for all columns.
    pub(crate) fn is_everything(&self) -> bool {
        self.count > NAMES_MAX
    }

    pub(crate) fn insert(&mut self, family: FamilyId, qualifier: &[u8]) {
        if !self.contains(family, qualifier) {
            self.families.entry(family).or_default().insert(qualifier.to_vec());
            self.count += 1;
        }
    }

    fn contains(&self, family: FamilyId, qualifier: &[u8]) -> bool {
        self.is_everything()
            || self
                .families
                .get(&family)
                .is_some_and(|names| names.contains(qualifier))
    }

    /// Each family with its qualifiers. Meaningless if it [is everything](Self::is_everything).
    pub(crate) fn families(&self) -> impl Iterator<Item = (FamilyId, &BTreeSet<Vec<u8>>)> {
        self.families.iter().map(|(family, names)| (*family, names))
    }

    /// The columns of a stored value that it lacks.
    pub(crate) fn missing<'a>(&mut self, family: FamilyId, part: &'a [u8]) -> Result<Vec<&'a [u8]>, Malformed> {
        let mut missing = Vec::new();
        for_each_unit(part, |unit| {
            match unit {
                Unit::Points(points) if self.known_shape.0 == family && self.known_shape.1 == points.shape => {}
                Unit::Points(points) => {
                    for column in points.columns() {
                        let (name, _) = column?;
                        if !self.contains(family, name) {
                            missing.push(name);
                        }
                    }
                    if missing.is_empty() {
                        self.known_shape = (family, points.shape.to_vec());
                    }
                }
                Unit::Segment(bytes) => {
                    let segment = Segment::parse(bytes)?;
                    let names = segment.columns().iter().map(|column| column.qualifier());
                    missing.extend(names.filter(|name| !self.contains(family, name)));
                }
            }
            Ok(())
        })?;
        Ok(missing)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(!self.is_everything()));
        if self.is_everything() {
            return;
        }
        for (family, names) in self.families() {
            for name in names {
                out.extend_from_slice(&family.0.to_le_bytes());
                put_slice(out, name);
            }
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<ColumnNames, Malformed> {
        let mut names = ColumnNames::default();
        if r.u8()? == 0 {
            names.count = NAMES_MAX + 1;
        }
        while !r.is_empty() {
            names.insert(FamilyId(r.u32()?), r.slice(r.remaining(), "qualifier too long")?);
        }
        Ok(names)
    }
}
