//! `/etc/hosts`, as hosts(5) describes it.

use std::{collections::HashMap, net::IpAddr};

/// Addresses by host name. A name may appear on several lines.
#[derive(Debug, Default)]
pub(super) struct Hosts(HashMap<String, Vec<IpAddr>>);

impl Hosts {
    /// Parses a hosts file, skipping lines without a valid address, as libc does.
    pub(super) fn parse(text: &[u8]) -> Self {
        let mut hosts = HashMap::<_, Vec<_>>::new();
        for line in String::from_utf8_lossy(text).lines() {
            let line = line.trim_start_matches('\u{feff}');
            let mut words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            let Some(Ok(address)) = words.next().map(str::parse) else {
                continue;
            };
            for name in words {
                let addresses = hosts.entry(name.to_ascii_lowercase()).or_default();
                if !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
        }
        Self(hosts)
    }

    pub(super) fn addresses(&self, name: &str) -> Option<&[IpAddr]> {
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        self.0.get(&name).map(Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_has_the_addresses_of_all_its_lines() {
        let hosts = Hosts::parse(
            b"\xef\xbb\xbf10.0.0.1 one One.lab # two\r\n\n# 10.0.0.9 one\nfe80::1%eth0 one\nfd00::1\tone\n10.0.0.1 one\n",
        );
        let expected: [IpAddr; 2] = ["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()];
        assert_eq!(hosts.addresses("ONE").unwrap(), expected);
        assert_eq!(hosts.addresses("one.lab.").unwrap(), &expected[..1]);
        assert_eq!(hosts.addresses("two"), None);
    }
}
