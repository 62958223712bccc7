//! Checks that docs/internals/mutants.md lists every mutant and the layers that detect it.

use tidemark_mutants::evidence::evidence;
use tidemark_runtime::mutants::Mutant;

#[test]
fn the_page_names_every_mutant_and_what_catches_it() {
    let page = include_str!("../../../docs/internals/mutants.md");
    for mutant in Mutant::ALL {
        let row = format!("| `{}` |", mutant.name());
        let line = page.lines().find(|line| line.starts_with(&row));
        let line = line.unwrap_or_else(|| panic!("docs/internals/mutants.md has no row {row}"));
        for test in evidence(mutant) {
            let layer = test.layer.name();
            assert!(
                line.contains(layer),
                "{}: the page does not name the layer {layer}",
                mutant.name()
            );
        }
    }
}
