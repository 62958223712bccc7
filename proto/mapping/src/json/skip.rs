//! `--skip`: recognizes routine messages without readings, such as keep-alives.
//!
//! ```text
//! rule      = condition { " and " condition }
//! condition = [ "!" ] reference [ "=" pattern { "|" pattern } ]
//! ```

use super::document::Document;
use super::reference::{Found, Reference, Resolver};
use crate::column_rules::glob_until;
use crate::envelope::Envelope;
use crate::error::{MappingError, Result, excerpt};
use crate::options::{Options, split_outside_brackets};
use crate::watch::Watch;

#[derive(Debug)]
struct Condition {
    is_negated: bool,
    reference: Reference,
    /// The patterns, one of which the value must match. The list is empty if any value will do.
    patterns: Vec<String>,
    watch: Watch,
}

impl Condition {
    fn parse(text: &str) -> Result<Condition> {
        let text = text.trim();
        let rest = text.strip_prefix('!').unwrap_or(text);
        let reference = split_outside_brackets(rest, '=')[0];
        let patterns = rest[reference.len()..].strip_prefix('=');
        if reference.is_empty() || reference.ends_with('!') || patterns.is_some_and(|it| it.starts_with('=')) {
            return Err(MappingError::usage(format!("--skip {} is not valid", excerpt(text)))
                .hint("write PATH, PATH=TEXT, !PATH or !PATH=TEXT"));
        }
        let patterns = patterns.into_iter().flat_map(|list| list.split('|'));
        Ok(Condition {
            is_negated: rest.len() < text.len(),
            reference: Reference::parse(reference)?,
            patterns: patterns.map(|pattern| pattern.trim().to_owned()).collect(),
            watch: Watch::default(),
        })
    }

    fn holds(&self, resolver: &Resolver<'_>) -> Result<bool> {
        let matches = |text: &[u8]| {
            self.patterns.is_empty() || self.patterns.iter().any(|it| glob_until(it, text, <[u8]>::is_empty))
        };
        let is_found = match &resolver.all(&self.reference, 0)?[..] {
            [] => matches!(resolver.one(&self.reference, 0)?, Some(Found::Text(text)) if matches(&text)),
            nodes => nodes.iter().any(|id| matches(resolver.document[*id].text.as_bytes())),
        };
        Ok(is_found != self.is_negated)
    }
}

/// The rules of a mapping. A message is skipped if all conditions of one rule hold.
#[derive(Debug)]
pub(super) struct SkipRules(Vec<Vec<Condition>>);

impl SkipRules {
    pub(super) fn new(options: &Options) -> Result<SkipRules> {
        let mut rules = Vec::new();
        for text in &options.skip {
            let mut rule: Vec<Condition> = text.split(" and ").map(Condition::parse).collect::<Result<_>>()?;
            for condition in &mut rule {
                if options.expected("--skip", text).is_some() && !condition.reference.is_envelope() {
                    condition.watch = Watch::new(Some(format!("--skip {}", condition.reference.text)));
                }
            }
            rules.push(rule);
        }
        Ok(SkipRules(rules))
    }

    /// The members that no message has had so far, with any value.
    pub(super) fn unmatched(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .flatten()
            .filter_map(|condition| condition.watch.unmatched())
    }

    pub(super) fn has_paths(&self) -> bool {
        self.0.iter().flatten().any(|condition| condition.reference.has_paths())
    }

    pub(super) fn matches(&self, resolver: &Resolver<'_>) -> bool {
        for condition in self.0.iter().flatten().filter(|it| it.watch.unmatched().is_some()) {
            if resolver
                .all(&condition.reference, 0)
                .is_ok_and(|nodes| !nodes.is_empty())
            {
                condition.watch.note_match();
            }
        }
        self.0.iter().any(|rule| holds(rule, resolver))
    }

    /// Returns whether a rule matches the envelope of a message whose body cannot be read. A rule that looks at the
    /// body does not apply, or `!value` would hide malformed bodies.
    pub(super) fn matches_envelope(&self, envelope: Envelope<'_>) -> bool {
        let Ok(document) = Document::parse("{}") else {
            return false;
        };
        let resolver = Resolver::new(&document, envelope);
        let is_about_envelope = |rule: &[Condition]| rule.iter().all(|condition| condition.reference.is_envelope());
        self.0
            .iter()
            .any(|rule| is_about_envelope(rule) && holds(rule, &resolver))
    }
}

/// A message in which a condition cannot be evaluated is not skipped.
fn holds(rule: &[Condition], resolver: &Resolver<'_>) -> bool {
    rule.iter().all(|condition| condition.holds(resolver) == Ok(true))
}
