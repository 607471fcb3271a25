//! Fingerprint of a host's public key.

use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// The first half of the SHA-256 of a public key. Its text is 32 hexadecimal digits.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display, derive_more::Debug,
)]
#[display("{:032x}", u128::from_be_bytes(self.0))]
#[debug("{}", self)]
pub struct Fingerprint(pub [u8; Self::BYTES]);

impl Fingerprint {
    /// Length in bytes.
    pub const BYTES: usize = 16;
    /// Number of digits that tables and messages show.
    pub const SHORT_HEX_DIGITS: usize = 12;

    /// Returns the first hexadecimal digits, which are enough to tell hosts apart.
    pub fn to_short_hex(self) -> String {
        self.to_string()[..Self::SHORT_HEX_DIGITS].to_owned()
    }
}

impl FromStr for Fingerprint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_valid =
            text.len() == 2 * Self::BYTES && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u128::from_str_radix(text, 16).ok().filter(|_| is_valid);
        let number = number.ok_or("expected 32 hexadecimal digits")?;
        Ok(Self(number.to_be_bytes()))
    }
}

impl Serialize for Fingerprint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Fingerprint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_all_digits_and_nothing_else() {
        let text = "000102030405060708090a0b0c0d0e0f";
        let fingerprint: Fingerprint = text.parse().unwrap();
        assert_eq!(fingerprint.0[..3], [0, 1, 2]);
        assert_eq!(fingerprint.to_string(), text);
        assert_eq!(fingerprint.to_short_hex(), "000102030405");
        for wrong in ["", &text[1..], &text.replacen('0', "+", 1)] {
            assert!(wrong.parse::<Fingerprint>().is_err(), "{wrong}");
        }
    }
}
