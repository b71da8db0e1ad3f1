//! The texts of all formats are in the transcript `tests/search/decode`.

use super::*;

const ALL: [Compression; 3] = [Compression::Gzip, Compression::Zlib, Compression::Zstd];

fn shown(path: &str, data: &[u8]) -> String {
    text(&ZkPath::new(path).unwrap(), data)
}

#[test]
fn only_complete_data_is_unpacked() {
    for compression in ALL {
        let packed = compression.pack(b"hello").unwrap();
        assert_eq!(Compression::unpack(&packed), Some((compression, b"hello".to_vec())));
        assert_eq!(Compression::unpack(&[&packed[..], b"x"].concat()), None, "{compression:?}");
        for end in 0..packed.len() {
            assert_eq!(Compression::unpack(&packed[..end]), None, "{compression:?} {end}");
        }
    }
}

#[test]
fn unpacked_data_has_a_size_limit() {
    let frame = Compression::Zstd.pack(&vec![0; MAX_UNPACKED / 32]).unwrap();
    assert!(Compression::unpack(&frame.repeat(32)).is_some());
    assert!(Compression::unpack(&frame.repeat(33)).is_none());
}

#[test]
fn text_that_starts_like_a_format_stays_text() {
    for plain in ["", "x^2", "hi", "PBUF", "{not json", "10.0.0.7", "nn1"] {
        for path in ["/a", "/VSchema", "/ActiveBreadCrumb", "/managed-ledgers/a"] {
            assert_eq!(shown(path, plain.as_bytes()), plain);
        }
    }
}

#[test]
fn indented_json_keeps_numbers_strings_and_order() {
    let json = br#"{"z":123456789012345678901.0, "a":["\\","\",{ "],"e":{ }}"#;
    let expected = r#"{
  "z": 123456789012345678901.0,
  "a": [
    "\\",
    "\",{ "
  ],
  "e": {}
}
"#;
    assert_eq!(shown("/a", json), expected);
}

#[test]
fn json_is_not_indented_beyond_the_size_limit() {
    let json = "[".repeat(20_000) + &"]".repeat(20_000);
    assert!(shown("/a", json.as_bytes()) == json);
}

#[test]
fn deep_messages_are_shown_as_bytes() {
    let nest = |inner: Vec<u8>, _| [vec![0x0a, inner.len() as u8], inner].concat();
    assert!(shown("/VSchema", &(0..60).fold(vec![8, 1], nest)).contains("1: <0a "));
}

#[test]
fn damaged_data_is_shown_without_control_characters() {
    let samples = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/encoded/samples");
    for line in std::fs::read_to_string(samples).unwrap().lines() {
        use base64::prelude::*;
        let (path, data) = line.split_once(' ').unwrap();
        let data = BASE64_STANDARD.decode(data).unwrap();
        for at in 0..data.len() {
            let changed =
                [0, 0x1b, 0x7f, 0xff].map(|it| [&data[..at], &[it], &data[at + 1..]].concat());
            for damaged in changed.iter().map(Vec::as_slice).chain([&data[..at]]) {
                let text = shown(path, damaged).replace(['\n', '\t'], "");
                assert!(!text.contains(char::is_control), "{path} {damaged:?}");
            }
        }
    }
}
