use super::*;

#[test]
fn numbers_have_no_trailing_zeros() {
    assert_eq!([0.0, 0.5, 1.0 / 3.0, 1.0].map(format_bound), ["0", "0.5", "0.3333", "1"]);
}
