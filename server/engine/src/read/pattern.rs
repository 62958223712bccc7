//! [`Pattern`]: a regular expression of a filter, whose cost is bounded both to compile and to match (INV-66).
//!
//! "Linear time" is not enough: a general engine takes the expression's size times the text's, which for `.*a.{5000}`
//! and a value of 8 MiB is minutes that nothing can interrupt. A lazy DFA pays that price only for each new state. So
//! a match fails once the states that it has built keep overflowing their cache. Unicode mode is not offered, because
//! folding the case of its classes takes seconds.

use crate::api::error::EngineError;
use parking_lot::Mutex;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;
use regex_automata::{Anchored, Input};
use regex_syntax::ast::{self, Ast};
use regex_syntax::hir::{Hir, Look, translate::TranslatorBuilder};
use tidemark_base::limits::{REGEX_BYTES_MAX, REGEX_COMPILED_BYTES_MAX};

/// The memory for the DFA's states.
const CACHE_BYTES: usize = 1 << 20;
/// After this many overflows, the cache must have matched [`BYTES_PER_STATE_MIN`] for each of its states.
const OVERFLOWS_FREE: usize = 8;
const BYTES_PER_STATE_MIN: usize = 1_000;

/// A compiled regular expression over raw bytes that must match a whole string. `.` matches every byte.
pub struct Pattern {
    dfa: DFA,
    cache: Mutex<Cache>,
}

impl Pattern {
    /// Fails with [`EngineError::Pattern`] if the expression is malformed, turns Unicode mode on, is longer than
    /// [`REGEX_BYTES_MAX`] or compiles to more than [`REGEX_COMPILED_BYTES_MAX`].
    pub fn new(source: &str) -> Result<Pattern, EngineError> {
        let dfa = compile(source).map_err(|cause| {
            EngineError::Pattern(format!(
                "the regular expression {source:.200?} does not compile: {cause:.500}"
            ))
        })?;
        let cache = Mutex::new(dfa.create_cache());
        Ok(Pattern { dfa, cache })
    }

    /// Fails with [`EngineError::Pattern`] if the expression needs too many states for the texts so far.
    pub(crate) fn is_match(&self, text: &[u8]) -> Result<bool, EngineError> {
        let input = Input::new(text).anchored(Anchored::Yes);
        let found = self.dfa.try_search_fwd(&mut self.cache.lock(), &input).map_err(|_| {
            EngineError::Pattern(format!(
                "the regular expression is too complex for these cells: its states keep exceeding {CACHE_BYTES} bytes, \
                 usually because a long counted repetition follows `.*`"
            ))
        })?;
        Ok(found.is_some())
    }
}

fn compile(source: &str) -> Result<DFA, String> {
    if source.len() > REGEX_BYTES_MAX {
        return Err(format!("it is longer than {REGEX_BYTES_MAX} bytes"));
    }
    let parsed = ast::parse::Parser::new()
        .parse(source)
        .map_err(|e| e.kind().to_string())?;
    ast::visit(&parsed, NoUnicode)?;
    let mut translator = TranslatorBuilder::new();
    translator.unicode(false).utf8(false).dot_matches_new_line(true);
    let hir = translator.build().translate(source, &parsed);
    let whole = Hir::concat(vec![hir.map_err(|e| e.kind().to_string())?, Hir::look(Look::End)]);
    let config = thompson::Config::new()
        .utf8(false)
        .which_captures(thompson::WhichCaptures::None)
        .nfa_size_limit(Some(REGEX_COMPILED_BYTES_MAX));
    let nfa = thompson::Compiler::new().configure(config).build_from_hir(&whole);
    let nfa = nfa.map_err(|_| format!("it needs more than {REGEX_COMPILED_BYTES_MAX} bytes"))?;
    let config = DFA::config()
        .cache_capacity(CACHE_BYTES)
        .minimum_cache_clear_count(Some(OVERFLOWS_FREE))
        .minimum_bytes_per_state(Some(BYTES_PER_STATE_MIN));
    let dfa = DFA::builder().configure(config).build_from_nfa(nfa);
    dfa.map_err(|error| error.to_string())
}

/// Rejects the flag `u`.
struct NoUnicode;

impl ast::Visitor for NoUnicode {
    type Output = ();
    type Err = String;

    fn finish(self) -> Result<(), String> {
        Ok(())
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), String> {
        let flags = match node {
            Ast::Flags(set) => Some(&set.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        match flags.and_then(|flags| flags.flag_state(ast::Flag::Unicode)) {
            Some(true) => Err("the flag u is not supported".to_owned()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(source: &str, text: &[u8]) -> bool {
        Pattern::new(source).unwrap().is_match(text).unwrap()
    }

    #[test]
    fn patterns_match_whole_strings_of_raw_bytes() {
        assert!(matches("a|ab", b"ab") && !matches("a", b"ab") && !matches("b", b"ab"));
        assert!(matches("a.c", b"a\nc") && matches(r"\xff.", b"\xff\x00"));
        assert!(matches("é", "é".as_bytes()) && matches("(?i)é.*?", "éX".as_bytes()));
        assert!(matches("(?x) a b # and nothing else", b"ab") && matches(r".*\bb", b"a b"));
        assert!(!matches("(?m)^a$", b"a\nb"));
        for bad in ["a)|(b", "(", "a{1000}{1000}{1000}", r"(?iu)\p{Any}", "(?u:a)"] {
            assert!(matches!(Pattern::new(bad), Err(EngineError::Pattern(_))), "{bad}");
        }
    }

    #[test]
    fn pattern_length_at_its_bound() {
        for (length, good) in [(-1, true), (0, true), (1, false)] {
            let length = REGEX_BYTES_MAX.saturating_add_signed(length);
            assert_eq!(Pattern::new(&"a".repeat(length)).is_ok(), good, "{length}");
        }
    }

    #[test]
    fn a_match_that_needs_ever_new_states_fails() {
        let rng = tidemark_runtime::RngSource::from_seed(1);
        let text: Vec<u8> = (0..1 << 20).map(|_| b'a' + (rng.next_u64() & 1) as u8).collect();
        let costly = Pattern::new(".*a.{2000}[^ab].*").unwrap();
        assert!(matches!(costly.is_match(&text), Err(EngineError::Pattern(_))));
        assert!(matches(".*a.{8}b.*", &text) && !matches(".*a.{8}c.*", &text));
    }
}
