//! [`Parts`]: a buffer for the stored values of time blocks.

use super::block::for_each_segment;
use super::joined::{for_each_value, is_points};
use super::point::{Points, RawPoint};
use std::ops::Range;
use tidemark_base::codec::Malformed;

/// Values, one after the other.
#[derive(Default)]
pub(crate) struct Parts {
    bytes: Vec<u8>,
    ranges: Vec<Range<usize>>,
}

impl Parts {
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.ranges.clear();
    }

    pub(crate) fn push(&mut self, part: &[u8]) {
        self.ranges.push(self.bytes.len()..self.bytes.len() + part.len());
        self.bytes.extend_from_slice(part);
    }

    pub(crate) fn len(&self) -> usize {
        self.ranges.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.get(0..self.len())
    }

    pub(crate) fn get(&self, parts: Range<usize>) -> impl Iterator<Item = &[u8]> + Clone {
        self.ranges[parts].iter().map(|range| &self.bytes[range.clone()])
    }

    /// Frees the parts that were added last.
    pub(super) fn discard(&mut self, parts: Option<Range<usize>>) {
        if let Some(parts) = parts {
            self.ranges.truncate(parts.start);
            self.bytes.truncate(self.ranges.last().map_or(0, |range| range.end));
        }
    }
}

/// The points with the greatest timestamp in the parts. Empty if one of them is in a block.
pub(super) fn newest_points<'a>(parts: impl Iterator<Item = &'a [u8]>) -> Result<Vec<RawPoint<'a>>, Malformed> {
    let (mut newest, mut in_blocks, mut timestamps) = (Vec::<RawPoint<'a>>::new(), None, Vec::new());
    let mut add = |value: &'a [u8]| {
        if !is_points(value) {
            return for_each_segment(value, |segment| {
                segment.timestamps(&mut timestamps)?;
                in_blocks = in_blocks.max(timestamps.last().copied());
                Ok(())
            });
        }
        let points = Points::parse(value)?;
        let greatest = points.iter().map(RawPoint::timestamp).max();
        newest.retain(|raw| Some(raw.timestamp()) >= greatest);
        if newest.first().is_none_or(|raw| Some(raw.timestamp()) == greatest) {
            newest.extend(points.iter().filter(|raw| Some(raw.timestamp()) == greatest));
        }
        Ok(())
    };
    parts.into_iter().try_for_each(|part| for_each_value(part, &mut add))?;
    newest.retain(|raw| Some(raw.timestamp()) > in_blocks);
    Ok(newest)
}
