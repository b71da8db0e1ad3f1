//! The properties of all parsers hold for seeded changes of their samples.

#[path = "../../../../tests/fuzz/parsers.rs"]
mod properties;

/// Bytes that mean something in one of the formats.
const SPECIAL: &[u8] = b"\"'\\#!=:,./{}[]-+*?Mu019 \t\r\n\0\xef\xbb\xbf\xff";

fn changed(sample: &[u8], rng: &mut fastrand::Rng) -> Vec<u8> {
    let mut input = sample.to_vec();
    for _ in 0..rng.usize(1..4) {
        let start = rng.usize(..=input.len());
        let end = input.len().min(start + rng.usize(..3));
        let source = if rng.bool() { SPECIAL } else { sample };
        let new = source.iter().skip(rng.usize(..source.len())).take(rng.usize(..4));
        input.splice(start..end, new.copied());
    }
    input
}

#[test]
fn each_parser_keeps_its_properties() {
    for parser in properties::PARSERS {
        assert!((parser.check)(parser.sample).is_some(), "the sample of {}", parser.name);
        let mut rng = fastrand::Rng::with_seed(1);
        let mut refused = 0;
        for _ in 0..1000 {
            let input = changed(parser.sample, &mut rng);
            let result = std::panic::catch_unwind(|| (parser.check)(&input));
            let Ok(result) = result else { panic!("{}: {}", parser.name, input.escape_ascii()) };
            refused += usize::from(result.is_none());
        }
        assert!((1..1000).contains(&refused), "{} has refused {refused}", parser.name);
    }
}
