//! The roles that members have without a mapping: the time, and the members of Tidemark's own exports.

use super::document::{Document, Kind, NodeId};
use crate::error::{MappingError, Result};
use crate::export::{check_not_review_list, is_export, is_long};
use crate::time::{TimeNames, ambiguous_time, looks_like_time};

/// The roles in objects with certain members. They depend on the names alone.
#[derive(Debug, Default)]
pub(super) struct Roles {
    names: Vec<String>,
    time: TimeNames,
    /// An export with one object per cell.
    pub(super) is_long: bool,
    pub(super) is_export: bool,
    is_review_list: bool,
}

impl Roles {
    /// Makes these the roles of `object`. Consecutive objects mostly have the same.
    pub(super) fn update(&mut self, document: &Document<'_>, object: NodeId) {
        let members = document
            .children(object)
            .filter(|_| document[object].kind == Kind::Object);
        let names = members.map(|id| &*document[id].name);
        if names.clone().eq(self.names.iter().map(String::as_str)) {
            return;
        }
        let names: Vec<String> = names.map(str::to_owned).collect();
        self.is_long = is_long(&names);
        self.is_export = is_export(&names);
        self.is_review_list = check_not_review_list(&names).is_err();
        self.time = TimeNames::of(&names);
        if self.is_export {
            self.time.others.clear();
        }
        self.names = names;
    }

    /// The members of `object` that hold its time; none if it has no time. Fails if others could hold it too.
    pub(super) fn time(&self, document: &Document<'_>, object: NodeId) -> Result<impl Iterator<Item = NodeId>> {
        if self.is_review_list {
            check_not_review_list(&self.names)?;
        }
        let member = move |at: &usize| document.children(object).nth(*at);
        let others = self
            .time
            .others
            .iter()
            .filter(|at| member(at).is_some_and(|id| looks_like_time(&document[id].text)));
        let others: Vec<usize> = others.copied().take(OTHERS_MAX).collect();
        match &self.time.sets[..] {
            [] | [_] if others.is_empty() && !self.time.is_date_only => {
                Ok(self.time.sets.iter().flatten().filter_map(member))
            }
            _ => Err(self.ambiguous(&others)),
        }
    }

    fn ambiguous(&self, others: &[usize]) -> MappingError {
        let mut sets = self.time.sets.clone();
        sets.extend(others.iter().map(|at| vec![*at]));
        // A date alone is the least likely to be meant.
        sets.rotate_left(usize::from(self.time.is_date_only));
        ambiguous_time(&self.names, &sets)
    }
}

/// How many further candidates for the time an error names.
const OTHERS_MAX: usize = 4;
