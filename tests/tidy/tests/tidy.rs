//! Runs every check on this repository. Each check's unit tests prove that it can fail.

use std::sync::LazyLock;
use tidemark_tidy::{
    Repository, Violation, bans, decoders, invariants, layers, lengths, manifest, mutants, names, parameters, prose,
};

static REPOSITORY: LazyLock<Repository> = LazyLock::new(Repository::here);

#[track_caller]
fn assert_clean(violations: Vec<Violation>) {
    let lines: Vec<String> = violations.iter().map(Violation::to_string).collect();
    assert!(lines.is_empty(), "{} to fix:\n{}\n", lines.len(), lines.join("\n"));
}

#[test]
fn crates_use_only_the_layers_below_them() {
    assert_clean(layers::edges(&REPOSITORY));
}

#[test]
fn the_top_level_is_six_directories_and_clients_need_no_server_code() {
    assert_clean(layers::directories(&REPOSITORY));
}

#[test]
fn large_libraries_are_confined_to_their_crates() {
    assert_clean(layers::libraries(&REPOSITORY));
}

#[test]
fn dependencies_have_a_reason_and_one_version() {
    assert_clean(manifest::reasons(&REPOSITORY));
    assert_clean(manifest::versions(&REPOSITORY));
}

#[test]
fn the_rust_client_asks_for_version_ranges() {
    assert_clean(manifest::client_ranges(&REPOSITORY));
}

#[test]
fn files_are_short() {
    assert_clean(lengths::files(&REPOSITORY));
}

#[test]
fn functions_are_short() {
    assert_clean(lengths::functions(&REPOSITORY));
}

#[test]
fn no_function_takes_a_tuple_pattern() {
    assert_clean(parameters::tuples(&REPOSITORY));
}

#[test]
fn files_begin_with_what_they_are_for() {
    assert_clean(lengths::module_docs(&REPOSITORY));
}

#[test]
fn nothing_banned_is_used() {
    assert_clean(bans::bans(&REPOSITORY));
}

#[test]
fn names_say_what_is_inside() {
    assert_clean(names::paths(&REPOSITORY));
    assert_clean(names::items(&REPOSITORY));
}

#[test]
fn every_mutant_has_a_site_and_release_builds_have_none() {
    assert_clean(mutants::sites(&REPOSITORY));
    assert_clean(mutants::excluded_from_release(&REPOSITORY));
}

#[test]
fn invariants_are_listed_asserted_and_tested() {
    assert_clean(invariants::invariants(&REPOSITORY));
}

#[test]
fn every_decoder_of_untrusted_bytes_is_fuzzed() {
    assert_clean(decoders::decoders(&REPOSITORY, decoders::UNLISTED));
}

#[test]
fn comments_and_markdown_are_wrapped() {
    assert_clean(prose::width(&REPOSITORY));
}

#[test]
fn markdown_links_resolve() {
    assert_clean(prose::links(&REPOSITORY));
}

#[test]
fn cited_rules_are_documented() {
    assert_clean(prose::rules(&REPOSITORY));
}
