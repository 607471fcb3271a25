//! `sidecar keygen`: generates a gossip key.

use anyhow::Context as _;
use data_encoding::BASE64;
use rand::{TryRng as _, rngs::SysRng};
use zeroize::Zeroizing;

/// Returns a random key of `bytes` bytes in base64, from the operating system's generator.
///
/// # Errors
/// If the operating system provides no random numbers.
pub fn generate_gossip_key(bytes: usize) -> anyhow::Result<Zeroizing<String>> {
    let mut key = Zeroizing::new(vec![0; bytes]);
    SysRng
        .try_fill_bytes(&mut key)
        .context("cannot get random numbers from the operating system")?;
    Ok(Zeroizing::new(BASE64.encode(&key)))
}

#[cfg(test)]
mod tests {
    use keys::key_file::parse_key;

    use super::*;

    #[test]
    fn generated_keys_are_valid_and_unique() {
        for (bytes, letters) in [(16, 24), (24, 32), (32, 44)] {
            let [one, other] = [(); 2].map(|()| generate_gossip_key(bytes).unwrap());
            assert_eq!(one.len(), letters);
            assert_ne!(parse_key(&one).unwrap(), parse_key(&other).unwrap());
        }
    }
}
