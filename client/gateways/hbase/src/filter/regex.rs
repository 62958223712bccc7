//! `RegexStringComparator`: searches a value for a Java regular expression, at a bounded cost.
//!
//! The engine is a lazy DFA, which gives up if it keeps needing new states. A general engine would instead take the
//! size of the expression times that of the value, and nothing could interrupt it.

use super::syntax;
use crate::exception::{Exception, Result};
use crate::limits::{REGEX_BYTES_MAX, REGEX_CACHE_BYTES, REGEX_COMPILED_BYTES_MAX};
use crate::pb;
use regex_automata::Input;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;
use regex_syntax::hir::{Hir, Look};
use std::borrow::Cow;

/// After the cache has overflowed this often, it must have matched [`BYTES_PER_STATE_MIN`] for each of its states.
const OVERFLOWS_FREE: usize = 4;
const BYTES_PER_STATE_MIN: usize = 1_000;

/// A compiled expression, with the states that it has built so far.
pub(crate) struct Regex {
    /// Whether the source is the empty string.
    pub(super) is_empty: bool,
    /// Java's word boundaries depend on Unicode tables, and on the version of Java.
    needs_ascii: bool,
    charset: Charset,
    dfa: DFA,
    cache: Cache,
}

enum Charset {
    Utf8,
    Latin1,
    Ascii,
}

impl Regex {
    pub(super) fn new(wire: &pb::RegexStringComparator) -> Result<Regex> {
        Regex::compile(wire, |hir| hir)
    }

    /// An expression that must match all of a name, which has no line terminators.
    pub(crate) fn for_whole_names(pattern: &str) -> Result<Regex> {
        let wire = pb::RegexStringComparator {
            pattern: pattern.to_owned(),
            ..Default::default()
        };
        Regex::compile(&wire, |hir| {
            Hir::concat(vec![Hir::look(Look::Start), hir, Hir::look(Look::End)])
        })
    }

    fn compile(wire: &pb::RegexStringComparator, wrap: fn(Hir) -> Hir) -> Result<Regex> {
        let refuse = |what: &str| {
            let pattern = &wire.pattern;
            Exception::unsupported(format!("{what:.100} in the regular expression /{pattern:.200}/"))
        };
        if wire.engine.as_deref().is_some_and(|engine| engine != "JAVA") {
            return Err(refuse("an engine other than JAVA"));
        }
        if wire.pattern.len() > REGEX_BYTES_MAX {
            return Err(refuse(&format!("more than {REGEX_BYTES_MAX} bytes")));
        }
        let charset = match wire.charset.as_str() {
            "" | "UTF-8" => Charset::Utf8,
            "ISO-8859-1" => Charset::Latin1,
            "US-ASCII" => Charset::Ascii,
            other => return Err(refuse(&format!("the charset {other}"))),
        };
        let hir = wrap(syntax::translate(&wire.pattern, wire.pattern_flags).map_err(refuse)?);
        let config = thompson::Config::new()
            .utf8(false)
            .which_captures(thompson::WhichCaptures::None)
            .nfa_size_limit(Some(REGEX_COMPILED_BYTES_MAX));
        let nfa = thompson::Compiler::new().configure(config).build_from_hir(&hir).ok();
        let config = DFA::config()
            .cache_capacity(REGEX_CACHE_BYTES)
            .minimum_cache_clear_count(Some(OVERFLOWS_FREE))
            .minimum_bytes_per_state(Some(BYTES_PER_STATE_MIN));
        let dfa = nfa.and_then(|nfa| DFA::builder().configure(config).build_from_nfa(nfa).ok());
        let dfa = dfa.ok_or_else(|| refuse("so many characters or repetitions"))?;
        Ok(Regex {
            is_empty: wire.pattern.is_empty(),
            needs_ascii: hir.properties().look_set().contains_word(),
            charset,
            cache: dfa.create_cache(),
            dfa,
        })
    }

    /// Whether the expression matches anywhere in the value.
    pub(crate) fn is_found(&mut self, value: &[u8]) -> Result<bool> {
        let is_ascii = value.is_ascii();
        if self.needs_ascii && !is_ascii {
            return Err(Exception::unsupported(r"\b and \B on values that are not ASCII"));
        }
        let ascii = |byte: &u8| match byte {
            0..0x80 => char::from(*byte),
            _ => char::REPLACEMENT_CHARACTER,
        };
        let text = match self.charset {
            Charset::Latin1 if !is_ascii => Cow::Owned(value.iter().copied().map(char::from).collect()),
            Charset::Ascii if !is_ascii => Cow::Owned(value.iter().map(ascii).collect()),
            _ => utf8_text(value),
        };
        let input = Input::new(text.as_bytes()).earliest(true);
        let found = self.dfa.try_search_fwd(&mut self.cache, &input).map_err(|_| {
            Exception::invalid("the regular expression is too costly for these cells: shorten its counted repetitions")
        })?;
        Ok(found.is_some())
    }
}

/// Converts UTF-8 as Java does. Unlike Rust, it replaces an encoded surrogate with one character and not three.
pub(super) fn utf8_text(mut bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Cow::Borrowed(text);
    }
    let mut text = String::with_capacity(bytes.len());
    while let Some(chunk) = bytes.utf8_chunks().next() {
        text.push_str(chunk.valid());
        bytes = &bytes[chunk.valid().len()..];
        let invalid = match bytes {
            [] => break,
            [0xed, 0xa0..=0xbf, 0x80..=0xbf, ..] => 3,
            [0xed, 0xa0..=0xbf, ..] => 2,
            _ => chunk.invalid().len(),
        };
        text.push(char::REPLACEMENT_CHARACTER);
        bytes = &bytes[invalid..];
    }
    Cow::Owned(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOTALL: i32 = 32;

    fn compile(pattern: &str, pattern_flags: i32, charset: &str) -> Result<Regex> {
        Regex::new(&pb::RegexStringComparator {
            pattern: pattern.to_owned(),
            pattern_flags,
            charset: charset.to_owned(),
            engine: None,
        })
    }

    #[test]
    fn expressions_mean_what_they_mean_in_java() {
        let cases = [
            (r"b+c", DOTALL, "abbcd", "ac"),
            (r"^a.c$", DOTALL, "a\nc\r\n", "abc\n\n"),
            (r"a.c", 0, "aéc", "a\u{85}c"),
            (r"a\r$", 0, "a\r", "a\r\n"),
            (r"^(a$|b\z)", 0, "a\u{2028}", "b\n"),
            (r"^\d{2,3}?\s\w$", 0, "123\x0b_", "١٢ a"),
            (r"[^a-c\d-]", 2, "é", "aB-7"),
            (r"é|k", 2, "K", "É\u{212a}"),
            (r"(a(?i)b|c)d", 0, "Cd", "aBD"),
            (r"^\Qa.\E+$", 0, "a..", "a.a."),
            (r"\<\x41\u0042\0103\x{44}]}", 0, "<ABCD]}", "ABCD]}"),
            (r"\bis\b", 0, "it is", "this"),
            (r"(?<name>\p{Upper})\P{Alpha}", 0, "A1", "Ab"),
            (r"a.(", 16, "a.(", "ab("),
        ];
        for (pattern, flags, hit, miss) in cases {
            let mut regex = compile(pattern, flags, "UTF-8").unwrap();
            assert_eq!(regex.is_found(hit.as_bytes()), Ok(true), "{pattern}");
            assert_eq!(regex.is_found(miss.as_bytes()), Ok(false), "{pattern}");
        }
    }

    #[test]
    fn other_syntax_is_refused() {
        let patterns = r"(a)\1 a(?=b) (?<!a)b (?>a) a*+ a{2}{3} a$b (a$)+ [a&&b] [[:alpha:]] []a] \p{L} \R \G (?m)^a
            (?x)a (?u)a ( ) *a a{ a{2,1} [b-a] [a \ \ud800 [\x00-\uffff] (a{1000}){1000}";
        for pattern in patterns.split_whitespace() {
            assert!(compile(pattern, DOTALL, "UTF-8").is_err(), "{pattern}");
        }
        assert!(compile(&"(".repeat(10_000), 0, "").is_err());
        assert!(compile("a", 64, "").is_err() && compile("a", 0, "UTF-16").is_err());
        assert!(compile(r"\ba", 0, "").unwrap().is_found("éa".as_bytes()).is_err());
    }

    #[test]
    fn binary_values_become_text_as_in_java() {
        assert_eq!(utf8_text(b"a\xed\xa0\x80b\xff\xe2\x82"), "a\u{fffd}b\u{fffd}\u{fffd}");
        let mut latin = compile(r"^\xc3.$", DOTALL, "ISO-8859-1").unwrap();
        assert_eq!(latin.is_found("é".as_bytes()), Ok(true));
    }

    #[test]
    fn a_search_that_needs_ever_new_states_fails() {
        let bit = |at: u32| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()) as u8 & 1;
        let text: Vec<u8> = (0..1 << 18).map(|at| b'a' + bit(at)).collect();
        assert!(compile("a[ab]{500}c", 0, "").unwrap().is_found(&text).is_err());
    }
}
