//! Parses numbers, sizes and durations as people type them. What has two readings is refused.

/// Why a value is refused. The text continues "… is".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// It is not an integer.
    #[error("not an integer")]
    NotInteger,
    /// It is not a size.
    #[error("not a size such as 4096, 64KB or 1.5GB")]
    NotSize,
    /// It is not a duration.
    #[error("not a duration such as 30s, 2h or 1y")]
    NotDuration,
    /// A separator groups digits in some countries, and begins a fraction in others.
    #[error("ambiguous: write thousands as 100000 or 100,000, and fractions as 1.5")]
    Ambiguous,
    /// It does not fit into 63 bits.
    #[error("too large")]
    TooLarge,
}

const SECOND: u128 = 1_000_000_000;
const DAY: u128 = 24 * 3600 * SECOND;

/// Parses an integer. `,` or `_` may separate groups of three digits.
///
/// # Errors
/// See [`UnitError`].
pub fn integer(text: &str) -> Result<i64, UnitError> {
    let (sign, text) = split_sign(text);
    match split_number(text, UnitError::NotInteger)? {
        (number, "") if number.fraction.is_empty() => Ok(sign * number.times(1)?),
        (number, "") if number.may_be_thousands => Err(UnitError::Ambiguous),
        _ => Err(UnitError::NotInteger),
    }
}

/// Parses a number of bytes, such as `4096`, `64k` or `1.5GB`. Units are powers of 1024, as in the official `nats` CLI.
///
/// # Errors
/// See [`UnitError`].
pub fn size(text: &str) -> Result<i64, UnitError> {
    let (number, unit) = split_number(text.trim(), UnitError::NotSize)?;
    let power = match unit.trim_start().to_ascii_lowercase().as_bytes() {
        [] | b"b" => Some(0),
        [prefix] | [prefix, b'b' | b'i'] | [prefix, b'i', b'b'] => (1..)
            .zip(b"kmgtp")
            .find_map(|(power, letter)| (letter == prefix).then_some(power)),
        _ => None,
    };
    let power = power.ok_or(UnitError::NotSize)?;
    if number.may_be_thousands || (power == 0 && !number.fraction.is_empty()) {
        return Err(UnitError::Ambiguous);
    }
    number.times(1024_u128.pow(power))
}

/// Parses a duration into nanoseconds. The notation is Go's, with days, weeks, months and years as in the official
/// `nats` CLI: `1.5s`, `1d12h`, `1y`.
///
/// # Errors
/// See [`UnitError`].
pub fn duration(text: &str) -> Result<i64, UnitError> {
    let (sign, mut rest) = split_sign(text);
    if rest == "0" {
        return Ok(0);
    }
    let mut total = 0_i64;
    loop {
        let (number, tail) = split_number(rest, UnitError::NotDuration)?;
        let (unit, tail) = tail.split_at(tail.find(is_part_of_number).unwrap_or(tail.len()));
        let nanos = nanos_of(unit).ok_or(UnitError::NotDuration)?;
        // Go prints seconds and their parts with up to three decimals, but never with three zeros.
        if number.may_be_thousands && (nanos > SECOND || number.fraction == "000") {
            return Err(UnitError::Ambiguous);
        }
        total = total
            .checked_add(number.times(nanos)?)
            .ok_or(UnitError::TooLarge)?;
        if tail.is_empty() {
            return Ok(sign * total);
        }
        rest = tail;
    }
}

fn nanos_of(unit: &str) -> Option<u128> {
    Some(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => SECOND,
        "m" => 60 * SECOND,
        "h" => 3600 * SECOND,
        "d" | "D" => DAY,
        "w" | "W" => 7 * DAY,
        "M" => 30 * DAY,
        "y" | "Y" => 365 * DAY,
        _ => return None,
    })
}

/// A decimal number without a sign.
struct Decimal<'a> {
    whole: String,
    fraction: &'a str,
    /// Its point could also separate thousands, as in `100.000`.
    may_be_thousands: bool,
}

impl Decimal<'_> {
    /// Multiplies by `unit`, and rounds down.
    fn times(&self, unit: u128) -> Result<i64, UnitError> {
        let digit = |byte: u8| u128::from(byte - b'0');
        let fraction = self
            .fraction
            .bytes()
            .rfold(0, |sum, byte| (sum + digit(byte) * unit) / 10);
        let whole =
            (self.whole.bytes()).try_fold(0_u128, |sum, byte| sum.checked_mul(10)?.checked_add(digit(byte)));
        whole
            .and_then(|whole| whole.checked_mul(unit)?.checked_add(fraction)?.try_into().ok())
            .ok_or(UnitError::TooLarge)
    }
}

fn split_sign(text: &str) -> (i64, &str) {
    let text = text.trim();
    match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    }
}

fn is_part_of_number(c: char) -> bool {
    c.is_ascii_digit() || matches!(c, '.' | ',' | '_')
}

/// Splits off the number that `text` begins with. Fails with `missing` if there is none.
fn split_number(text: &str, missing: UnitError) -> Result<(Decimal<'_>, &str), UnitError> {
    let (number, rest) = text.split_at(text.find(|c| !is_part_of_number(c)).unwrap_or(text.len()));
    if !number.contains(|c: char| c.is_ascii_digit()) {
        return Err(missing);
    }
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let groups: Vec<&str> = whole.split([',', '_']).collect();
    let may_lead_groups = |first: &str| (1..=3).contains(&first.len()) && !first.starts_with('0');
    let is_well_grouped = match groups.as_slice() {
        [first, others @ ..] if !others.is_empty() => {
            may_lead_groups(first) && others.iter().all(|group| group.len() == 3)
        }
        _ => true,
    };
    if !is_well_grouped || fraction.contains(['.', ',', '_']) {
        return Err(UnitError::Ambiguous);
    }
    let decimal = Decimal {
        whole: groups.concat(),
        fraction,
        may_be_thousands: fraction.len() == 3 && may_lead_groups(whole),
    };
    // With a unit, `1,500` is one and a half to many.
    if groups.len() == 2 && whole.contains(',') && !rest.is_empty() {
        return Err(UnitError::Ambiguous);
    }
    Ok((decimal, rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn integers_are_grouped_by_three() {
        for (text, value) in [
            ("15", 15),
            ("-1", -1),
            ("1,000", 1000),
            ("12_000_000", 12_000_000),
        ] {
            assert_eq!(integer(text), Ok(value), "{text}");
        }
        for text in ["1,5", "1,0000", "0,500", ",100", "100.000", "1.000.000"] {
            assert_eq!(integer(text), Err(UnitError::Ambiguous), "{text}");
        }
        for text in ["", "-", "1.5", "1k", "--1"] {
            assert_eq!(integer(text), Err(UnitError::NotInteger), "{text}");
        }
        assert_eq!(integer("9223372036854775808"), Err(UnitError::TooLarge));
    }

    #[test]
    fn sizes_are_powers_of_1024() {
        for text in ["10G", "10g", "10GB", "10Gi", "10 GiB", "10240MB"] {
            assert_eq!(size(text), Ok(10 << 30), "{text}");
        }
        for (text, bytes) in [
            ("1,000", 1000),
            ("1.5GB", 3 << 29),
            ("0.125K", 128),
            ("1.3K", 1331),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in [
            "100.000",
            "1.5",
            "1.5B",
            "1,5GB",
            "1,500GB",
            "1.500GB",
            "1.000.000",
        ] {
            assert_eq!(size(text), Err(UnitError::Ambiguous), "{text}");
        }
        for text in ["", "GB", "5X", "-1", "1GBs"] {
            assert_eq!(size(text), Err(UnitError::NotSize), "{text}");
        }
        assert_eq!(size("9999999999TB"), Err(UnitError::TooLarge));
    }

    #[test]
    fn durations_have_days_weeks_months_and_years() {
        let hours = [
            ("7D", 168),
            ("1w", 168),
            ("1.5d", 36),
            ("1d12h", 36),
            ("1M", 720),
            ("-1y", -8760),
            ("0", 0),
        ];
        for (text, hours) in hours {
            assert_eq!(duration(text), Ok(hours * 3_600_000_000_000), "{text}");
        }
        assert_eq!(duration("1m2.345s"), Ok(62_345_000_000));
        for text in ["1,5h", "1.000h", "1,500s", "100.000s"] {
            assert_eq!(duration(text), Err(UnitError::Ambiguous), "{text}");
        }
        for text in ["", "5", "h", "1x", "1h 2"] {
            assert_eq!(duration(text), Err(UnitError::NotDuration), "{text}");
        }
        assert_eq!(duration("99999y"), Err(UnitError::TooLarge));
    }

    proptest! {
        #[test]
        fn a_plain_number_is_the_same_as_a_size_and_as_an_integer(text in "[0-9.,_]{1,45}") {
            prop_assert_eq!(size(&text).ok(), integer(&text).ok());
        }

        #[test]
        fn no_text_panics(text in "[-+0-9.,_ a-zµGKM]{0,60}") {
            let _results = (integer(&text), size(&text), duration(&text));
        }
    }
}
