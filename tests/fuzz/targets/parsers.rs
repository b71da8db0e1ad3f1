//! Gives the fuzzer's input to the parser that `ZKCELLS_PARSER` names, in place of a part of that parser's sample.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

#[path = "../parsers.rs"]
mod parsers;

static PARSER: LazyLock<parsers::Parser> = LazyLock::new(|| {
    let name = std::env::var("ZKCELLS_PARSER").expect("ZKCELLS_PARSER names a parser");
    parsers::PARSERS.into_iter().find(|parser| parser.name == name).expect("a known parser")
});

fuzz_target!(|input: (u16, u16, &[u8])| {
    let (start, length, bytes) = input;
    let sample = PARSER.sample;
    let (before, rest) = sample.split_at(usize::from(start) % sample.len());
    let after = rest.get(usize::from(length)..).unwrap_or_default();
    (PARSER.check)(&[before, bytes, after].concat());
});
