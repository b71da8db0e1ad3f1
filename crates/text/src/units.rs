//! Sizes and durations, in all options, variables and files.

use std::time::Duration;

const EXPECTED_SIZE: &str = "expected a size such as 4096, 64K, 1.5MiB or 50MB";

/// Parses a number of bytes. As in GNU's tools, `K` and `KiB` are 1,024, and `KB` is 1,000; the same holds for `M`,
/// `G` and `T`. Case is ignored. A fraction needs a unit, and is rounded down.
///
/// ```
/// use zkcells_text::parse_size;
/// assert_eq!(["4M", "4 MiB", "4mb", "0.5K"].map(parse_size::<u32>), [4 << 20, 4 << 20, 4_000_000, 512].map(Ok));
/// ```
///
/// # Errors
///
/// Fails for other text, and if `T` cannot hold the size.
pub fn parse_size<T: TryFrom<u128>>(text: &str) -> Result<T, &'static str> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = unit_size(&text.split_at(number.len()).1.to_ascii_uppercase());
    let unit = unit.ok_or(EXPECTED_SIZE)?;
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').filter(|_| unit > 1).unwrap_or((number, ""));
    let digits = [whole, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(EXPECTED_SIZE);
    }
    let bytes = || {
        let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        T::try_from(digits.parse::<u128>().ok()?.checked_mul(unit)? / divisor).ok()
    };
    bytes().ok_or("the size is too large")
}

fn unit_size(unit: &str) -> Option<u128> {
    let Some((prefix, suffix)) = unit.split_at_checked(1).filter(|_| unit != "B") else {
        return Some(1);
    };
    let base: u128 = match suffix {
        "" | "I" | "IB" => 1024,
        "B" => 1000,
        _ => return None,
    };
    Some(base.pow(1 + u32::try_from("KMGT".find(prefix)?).ok()?))
}

/// Parses a duration such as `500ms` or `1h 30m`.
///
/// # Errors
///
/// Fails for other text, and for the unit `M`, which some tools take for minutes and others for months.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err("the unit M is ambiguous; write m for minutes, or months".into());
    }
    humantime::parse_duration(text).map_err(|err| err.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_that_could_mean_two_things_is_refused() {
        for text in
            ["", "K", "1.000", "1,000", "1,5M", "-1", "1e3", "1 000", "0x10", "1KK", "1.2.3K"]
        {
            assert_eq!(parse_size::<u64>(text), Err(EXPECTED_SIZE), "{text}");
        }
        assert_eq!(parse_size::<u32>("4G"), Err("the size is too large"));
    }
}
