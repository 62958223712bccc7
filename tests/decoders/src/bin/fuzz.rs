//! Runs the decoders of the target `TIDEMARK_FUZZ_TARGET` under libFuzzer. Use `./x fuzz TARGET --seconds N`.

// libFuzzer provides `main` and calls this program through the C ABI.
#![no_main]
#![allow(unsafe_code)]

use std::sync::OnceLock;
use tidemark_decoders::{Decoder, decoders};

static DECODERS: OnceLock<Vec<Decoder>> = OnceLock::new();

/// The target's decoders. Each receives every input.
fn chosen() -> Vec<Decoder> {
    let name = std::env::var("TIDEMARK_FUZZ_TARGET").unwrap_or_default();
    let (chosen, others): (Vec<Decoder>, Vec<Decoder>) = decoders().into_iter().partition(|d| d.0 == name);
    if chosen.is_empty() {
        let mut names: Vec<_> = others.iter().map(|(target, ..)| *target).collect();
        names.dedup();
        panic!("TIDEMARK_FUZZ_TARGET must be one of {names:?}, not {name:?}");
    }
    // libFuzzer's hook aborts even if the panic is caught, as those of Arrow's reader are. Others still abort.
    drop(std::panic::take_hook());
    chosen
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    for (_, _, decode) in DECODERS.get_or_init(chosen) {
        decode(data);
    }
});
