//! Tests that control characters are escaped in terminal output.

use super::*;

#[test]
fn a_terminal_gets_no_control_characters() {
    assert_eq!(escape_controls("é \t1\n".as_bytes()), "é \t1\n");
    assert_eq!(escape_controls(b"\x1b[2J\r\0\x7f"), r"\u{1b}[2J\r\u{0}\u{7f}");
    assert_eq!(escape_controls("\u{9b}2J".as_bytes()), r"\u{9b}2J");
    assert_eq!(escape_controls(b"a\xff\x9bb"), r"a\xff\x9bb");
}
