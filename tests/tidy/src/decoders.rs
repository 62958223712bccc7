//! Checks that every decoder of untrusted bytes is registered for fuzzing in tests/decoders.
//!
//! A decoder is a production function that takes bytes and whose name starts with decode, parse, unpack, decompress or
//! checked. A function that takes a `Reader` is exempt, because the decoder that created the reader exercises it.
//! Decoders are registered as `Type::function` or `module::function` in their crate's `decoders.rs` or in
//! tests/decoders.

use crate::source::{Source, is_word};
use crate::{File, Repository, Violation};

const VERBS: &[&str] = &["decode", "parse", "unpack", "decompress", "checked"];

/// Decoders that are not registered, each with the reason.
pub const UNLISTED: &[(&str, &str)] = &[
    ("command::parse_json", "checks a length and calls serde_json"),
    ("store::checked", "called by the catalog's registered `store::load`"),
    ("snapshot::decode_begin", "called by the registered snapshot decoders"),
    ("snapshot::decode_chunk", "called by the registered snapshot decoders"),
    ("record::decode_payload", "called by `decode_body`"),
    ("Manifest::decode", "has its own property test with arbitrary bytes"),
    ("mirror::parse", "has its own property test with damaged checkpoints"),
    ("Segment::parse", "called by `for_each_segment` in tests/decoders"),
    (
        "batch::decompress_lz4",
        "called by `batch::decompress` in tests/decoders",
    ),
    ("packed::unpack_groups", "registered by its public path in `aggregate`"),
    ("Groups::unpack", "reads its bytes only through `unpack_groups`"),
    (
        "Groups::unpack_selected",
        "reads its bytes only through `unpack_groups`",
    ),
    (
        "Inside::decode",
        "reads fixed-size numbers with checked lengths; the rest is a qualifier",
    ),
    (
        "PartitionRecord::decode",
        "reads fixed-size numbers with checked lengths",
    ),
    ("TimeSpans::decode", "reads fixed-size numbers with checked lengths"),
    ("amqp::decode", "has its own property test with arbitrary bytes"),
    ("Run::decode", "has its own property test with arbitrary bytes"),
    ("Header::parse", "has its own property test with arbitrary bytes"),
    ("Index::decode", "has its own property test with arbitrary bytes"),
    ("lone_point::unpack", "has its own property test with damaged points"),
    ("Encoding::decode", "has its own property test with arbitrary bytes"),
    ("encoding::decode_decimal", "called by `Encoding::decode`"),
    ("ColumnType::parse", "calls the standard library's parsers of numbers"),
    ("Gaps::decode", "has its own property test with arbitrary bytes"),
    ("row::unpack", "wraps `cells::for_each_cell`, which is registered"),
    ("Target::unpack", "wraps `row::unpack`"),
    (
        "ImportCheckpoint::parse",
        "has its own property test with arbitrary bytes",
    ),
    ("material::parse_chain", "calls the PEM parser of rustls"),
    ("material::parse_key", "calls the PEM parser of rustls"),
    ("CommitTs::decode", "any 14 bytes are valid"),
    ("range::checked_end", "compares two keys and decodes nothing"),
    (
        "RocksEngine::parse_feed_item",
        "splits off two fixed-size numbers with checked lengths; the record is a `FeedEntry`",
    ),
    (
        "Ledger::decode",
        "converts a generated message that this replica wrote; it only schedules work",
    ),
    ("Backups::decode", "calls the protobuf decoder and checks a count"),
    ("record_key::parse_start", "any 8 bytes are valid"),
    (
        "record_key::parse_partition",
        "splits off two fixed-size numbers with checked lengths",
    ),
    (
        "record_key::parse_block_key",
        "splits off three fixed-size numbers with checked lengths",
    ),
    (
        "ValueType::decode",
        "checks a length, or UTF-8 with the standard library",
    ),
    ("Number::parse", "wraps the standard library's number parsers"),
    (
        "RecordKey::parse",
        "its key was validated by the registered `key::escaped_len`",
    ),
    ("lib::decode", "called by the decoders of all stored records"),
    ("discard::decode_response", "decodes a response from the same process"),
    (
        "Content::decode",
        "decodes checkpoints of the in-memory engine, which only tests use",
    ),
    (
        "testing::decode_content",
        "decodes checkpoints of the test state machine",
    ),
    (
        "Identity::decode",
        "it is serde_json, which the corpus test runs on the identity file",
    ),
];

/// Every decoder is registered or exempt, and no exemption is stale.
pub fn decoders(repository: &Repository, unlisted: &[(&str, &str)]) -> Vec<Violation> {
    let (mut lists, mut found) = (Vec::new(), Vec::new());
    for (file, source) in repository.sources() {
        if file.path.ends_with("/decoders.rs") || file.path.starts_with("tests/decoders/src/") {
            lists.push(source);
        } else if ["server/", "client/", "proto/"]
            .iter()
            .any(|part| file.path.starts_with(part))
        {
            let decoders = decoders_of(file, &source);
            found.extend(decoders.map(|(at, name)| (file.path.clone(), source.line(at), name)));
        }
    }
    let is_listed = |name: &str| lists.iter().any(|list: &Source| list.find(name).next().is_some());
    let mut violations = Vec::new();
    for (path, line, name) in &found {
        if !is_listed(name) && unlisted.iter().all(|(unlisted, _)| unlisted != name) {
            let message = format!(
                "`{name}` reads bytes but is not fuzzed: register it in the crate's decoders.rs with an example, or \
                 exempt it in tests/tidy/src/decoders.rs"
            );
            violations.push(Violation::at(path, *line, message));
        }
    }
    for (name, _) in unlisted {
        let is_one = found.iter().any(|(.., found)| found == name);
        if !is_one || is_listed(name) {
            let message = format!("`{name}` is a stale exemption: remove it");
            violations.push(Violation::at("tests/tidy/src/decoders.rs", 0, message));
        }
    }
    violations
}

/// The offsets and names of a file's decoders.
fn decoders_of<'a>(file: &'a File, source: &'a Source) -> impl Iterator<Item = (usize, String)> + 'a {
    let product = source.find("fn").filter(|at| !source.is_test(*at));
    product.filter_map(|at| {
        let rest = source.code[at + 2..].trim_start();
        let name: String = rest.chars().take_while(|c| is_word(*c)).collect();
        let decodes = VERBS.iter().any(|verb| {
            let rest = name.strip_prefix(verb);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('_'))
        });
        let parameters = inside(skip_generics(&rest[name.len()..]), '(', ')');
        let words: Vec<&str> = parameters.split(|c| !is_word(c)).collect();
        let bytes = words.contains(&"Bytes") || parameters.contains("[u8");
        (decodes && bytes && !words.contains(&"Reader")).then(|| (at, format!("{}::{name}", owner(file, source, at))))
    })
}

/// The type whose `impl` block contains offset `at`, or else the module.
fn owner(file: &File, source: &Source, at: usize) -> String {
    let code = &source.code;
    let holds = |start: &usize| {
        // An `impl` block starts its line; elsewhere `impl` is part of a type.
        let begins = code[..*start]
            .rsplit('\n')
            .next()
            .is_some_and(|before| before.trim().is_empty());
        let body = code[*start..].find('{').map(|open| start + open);
        begins && body.is_some_and(|open| open < at && at < open + inside(&code[open..], '{', '}').len() + 1)
    };
    if let Some(start) = source.find("impl").filter(holds).last() {
        let header = code[start + 4..].split('{').next().unwrap_or_default();
        let header = skip_generics(header);
        let name = header.rsplit(" for ").next().unwrap_or(header).trim_start();
        return name.chars().take_while(|c| is_word(*c)).collect();
    }
    let mut parts = file.path.trim_end_matches(".rs").rsplit('/');
    let module = parts.next().filter(|last| *last != "mod").or_else(|| parts.next());
    module.unwrap_or_default().to_owned()
}

/// Skips leading generic parameters.
fn skip_generics(text: &str) -> &str {
    let text = text.trim_start();
    let generics = text.starts_with('<').then(|| inside(text, '<', '>').len() + 2);
    text.get(generics.unwrap_or(0)..).unwrap_or_default()
}

/// The text between the first `open` and its matching `close`.
fn inside(text: &str, open: char, close: char) -> &str {
    let Some(start) = text.find(open).map(|at| at + open.len_utf8()) else {
        return "";
    };
    let mut depth = 1;
    let end = text[start..].char_indices().find(|(_, c)| {
        depth += i32::from(*c == open) - i32::from(*c == close);
        depth == 0
    });
    &text[start..end.map_or(text.len(), |(at, _)| start + at)]
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "//! Doc.\nconst ALL: &[fn()] = &[|b| Marks::decode(b).is_ok(), |b| wire::parse_vote(b)];\n";
    const GOOD: &str = "//! Doc.\nimpl<T: Into<u8>> Marks<T> {\n    pub fn decode(bytes: &[u8]) -> Marks {}\n}\n";

    fn messages_for(path: &str, code: &str, unlisted: &[(&str, &str)]) -> Vec<String> {
        let files = [
            ("server/x/src/decoders.rs", LIST),
            ("server/x/src/marks.rs", GOOD),
            (path, code),
        ];
        let violations = decoders(&Repository::fixture(&files), unlisted);
        violations.iter().map(Violation::to_string).collect()
    }

    #[test]
    fn a_decoder_that_no_list_names_is_found() {
        for (path, code, name) in [
            (
                "server/x/src/state.rs",
                "impl Ack {\n    fn decode(bytes: &[u8]) -> Ack {}\n}\n",
                "Ack::decode",
            ),
            (
                "server/x/src/y.rs",
                "impl From<Ack> for Mark {\n    fn unpack(b: Bytes) {}\n}\n",
                "Mark::unpack",
            ),
            (
                "server/x/src/store.rs",
                "impl Ack {}\nfn checked(bytes: &[u8]) -> &[u8] {}\n",
                "store::checked",
            ),
            (
                "client/src/wire/mod.rs",
                "fn decode_vote<F: Fn()>(body: Bytes) {}\n",
                "wire::decode_vote",
            ),
            (
                "client/cli/src/head.rs",
                "fn parse(\n    head: &[u8; 24],\n) {}\n",
                "head::parse",
            ),
        ] {
            let messages = messages_for(path, code, &[]);
            assert_eq!(messages.len(), 1, "{code}: {messages:?}");
            assert!(
                messages[0].contains(&format!("`{name}` reads bytes")),
                "{}",
                messages[0]
            );
            assert_eq!(messages_for(path, code, &[(name, "because")]), Vec::<String>::new());
        }
    }

    #[test]
    fn registered_decoders_and_other_functions_pass() {
        for (path, code) in [
            ("server/x/src/wire.rs", "fn parse_vote(body: Bytes) {}\n"),
            (
                "server/x/src/a.rs",
                "fn parse(text: &str) {}\nfn decoded(bytes: &[u8]) {}\nfn encode(b: Bytes) {}\n",
            ),
            (
                "server/x/src/a.rs",
                "fn decode_part(whole: &Bytes, r: &mut Reader<'_>) {}\n",
            ),
            (
                "server/x/src/a.rs",
                "#[cfg(test)]\nmod tests {\n    fn decode(bytes: &[u8]) {}\n}\n",
            ),
            ("tests/x/src/a.rs", "fn decode(bytes: &[u8]) {}\n"),
        ] {
            assert_eq!(messages_for(path, code, &[]), Vec::<String>::new(), "{code}");
        }
    }

    #[test]
    fn a_stale_exemption_is_found() {
        for name in ["Marks::decode", "Gone::decode"] {
            let messages = messages_for("server/x/src/a.rs", "", &[(name, "because")]);
            assert_eq!(messages.len(), 1, "{messages:?}");
            assert!(
                messages[0].contains(&format!("`{name}` is a stale exemption")),
                "{}",
                messages[0]
            );
        }
    }
}
