//! `FilterList`. Which members see a cell matters as much as how their answers are merged.

use super::budget::Budget;
use super::code::{Code, Hint};
use super::tree::Filter;
use crate::cell::Cell;
use crate::exception::Result;

/// A list that is not empty.
pub(super) struct List {
    pub(super) members: Vec<Member>,
    pub(super) reversed: bool,
}

pub(super) struct Member {
    pub(super) filter: Filter,
    /// The filter's answer for the list's last cell of this row, if the filter has given an answer.
    pub(super) code: Option<Code>,
    /// In an OR list, the last cell for which it has asked to skip further cells.
    skipping_from: Option<Cell>,
}

impl List {
    pub(super) fn new(filters: Vec<Filter>, reversed: bool) -> List {
        let member = |filter| Member {
            filter,
            code: None,
            skipping_from: None,
        };
        let members = filters.into_iter().map(member).collect();
        List { members, reversed }
    }

    pub(super) fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.members.iter().map(|member| &member.filter)
    }

    pub(super) fn filters_mut(&mut self) -> impl Iterator<Item = &mut Filter> {
        self.members.iter_mut().map(|member| &mut member.filter)
    }

    pub(super) fn reset(&mut self) {
        for member in &mut self.members {
            member.filter.reset();
            (member.code, member.skipping_from) = (None, None);
        }
    }

    /// A rejected row is still read if a member might seek from one of its cells.
    pub(super) fn all_reject_key(&mut self, row: &[u8], budget: &mut Budget) -> Result<bool> {
        let (mut is_rejected, mut may_seek) = (false, false);
        for filter in self.filters_mut() {
            if filter.is_done() {
                return Ok(true);
            }
            let rejects = filter.rejects_key(row, budget)?;
            is_rejected |= rejects;
            may_seek |= !rejects && filter.is_hinting();
        }
        Ok(is_rejected && !may_seek)
    }

    pub(super) fn any_reject_key(&mut self, row: &[u8], budget: &mut Budget) -> Result<bool> {
        let mut is_rejected = true;
        for filter in self.filters_mut().filter(|filter| !filter.is_done()) {
            is_rejected &= filter.rejects_key(row, budget)?;
        }
        Ok(is_rejected)
    }

    /// After the first member that excludes the cell, only those that may seek are asked.
    pub(super) fn all_code(&mut self, cell: &Cell, budget: &mut Budget) -> Result<Code> {
        let mut merged = Code::Include;
        for Member { filter, code, .. } in &mut self.members {
            *code = None;
            if merged.includes() && filter.is_done() {
                merged = Code::NextFamily;
            } else if merged.includes() || filter.is_hinting() {
                let answer = *code.insert(filter.code(cell, budget)?);
                if merged.includes() || answer == Code::Seek {
                    merged = merged.and(answer);
                }
            }
        }
        Ok(merged)
    }

    /// A member is not shown the cells that it has asked to skip.
    pub(super) fn any_code(&mut self, cell: &Cell, budget: &mut Budget) -> Result<Code> {
        let mut merged: Option<Code> = None;
        for member in &mut self.members {
            if member.filter.is_done() {
                member.code = None;
                continue;
            }
            let code = match member.standing_code(cell, self.reversed) {
                Some(code) => code,
                None => {
                    let code = member.filter.code(cell, budget)?;
                    member.skipping_from = (!matches!(code, Code::Include | Code::Skip)).then(|| cell.clone());
                    code
                }
            };
            member.code = Some(code);
            merged = Some(merged.map_or(code, |merged| merged.or(code)));
        }
        Ok(merged.unwrap_or(Code::Skip))
    }

    /// The furthest hint of the members that have asked to seek.
    pub(super) fn all_hint(&mut self, cell: &Cell) -> Option<Hint> {
        let seeks = |member: &&mut Member| member.code == Some(Code::Seek) && !member.filter.is_done();
        let members = self.members.iter_mut().filter(seeks);
        let hints = members.filter_map(|member| member.filter.hint(cell));
        hints.max_by(|a, b| a.cmp_distance(b, self.reversed))
    }

    /// The nearest hint, if every member that can still match has one.
    pub(super) fn any_hint(&mut self, cell: &Cell) -> Option<Hint> {
        let filters = self.filters_mut().filter(|filter| !filter.is_done());
        let hints: Vec<Hint> = filters.map(|filter| filter.hint(cell)).collect::<Option<_>>()?;
        hints.into_iter().min_by(|a, b| a.cmp_distance(b, self.reversed))
    }
}

impl Member {
    /// What its earlier answer says about `cell`, which is in the same row.
    fn standing_code(&mut self, cell: &Cell, reversed: bool) -> Option<Code> {
        let from = self.skipping_from.as_ref()?;
        let is_same_family = from.family == cell.family;
        match self.code? {
            Code::Include | Code::Skip => None,
            Code::IncludeAndNextColumn | Code::NextColumn => {
                (is_same_family && from.qualifier == cell.qualifier).then_some(Code::NextColumn)
            }
            Code::NextFamily => is_same_family.then_some(Code::NextFamily),
            Code::Seek => {
                let hint = self.filter.hint(from)?;
                let applies = is_same_family || matches!(hint, Hint::Row(_));
                (applies && hint.is_ahead_of(cell, reversed)).then_some(Code::Seek)
            }
        }
    }
}
