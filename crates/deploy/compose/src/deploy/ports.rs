//! Decides which TCP ports a new container without a health check must listen on. Does no I/O.
//!
//! A port is required if the old container listened on it, and the port is either declared or has
//! received calls. Being declared is not enough, because workers inherit `EXPOSE` and Compose files
//! keep unused ports. An open socket is not enough either, because it may be a debugger's.

use std::{collections::BTreeSet, net::SocketAddr};

use serde::{Deserialize, Serialize};
use sys::text::format_list;

/// Start of the kernel's ephemeral port range.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

pub(crate) type Ports = BTreeSet<u16>;

/// The TCP ports that one version of a service declared, listened on and received calls at.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PortUsage {
    /// Ports declared in the Compose file.
    pub(crate) declared: Ports,
    /// The declared ports plus those that the image exposes.
    pub(crate) exposed: Ports,
    /// Listening ports that other containers can reach.
    pub(crate) open: Ports,
    /// Ports that received calls through the proxy.
    pub(crate) called: Ports,
}

/// The ports that a new container must listen on.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RequiredListeningPorts {
    all: Ports,
    /// At least one of these ports must be open. Used when the previous version does not show which
    /// port clients need.
    one_of: Ports,
    /// Whether the container must listen on at least one port.
    any: bool,
}

impl PortUsage {
    /// Returns the ports on which the next version's containers must listen. `self` describes the
    /// previous version; `declared` and `exposed` are the ports of the next one.
    pub(crate) fn required_ports(
        &self,
        declared: &Ports,
        exposed: &Ports,
    ) -> RequiredListeningPorts {
        let exposed = declared | exposed;
        if self.open.is_empty() {
            let one_of = if declared.is_empty() {
                Ports::new()
            } else {
                exposed
            };
            return RequiredListeningPorts {
                one_of,
                ..RequiredListeningPorts::default()
            };
        }
        let dropped = &(&self.declared - declared) | &(&self.exposed - &exposed);
        let kept = &self.open - &dropped;
        let added = &(&(declared - &self.declared) | &(&exposed - &self.exposed)) - &self.open;
        let used = &kept & &(&exposed | &self.called);
        // Choose the ports that must all be open. Normally these are the ports that the previous
        // version used. If the new version adds ports, leave out those that it does not declare: an
        // added port may replace an undeclared one, and the Compose file cannot show that an
        // undeclared port was removed.
        let all = if added.is_empty() {
            used.clone()
        } else {
            &used & declared
        };
        let one_of = if kept != self.open || all != used {
            &added | &(&used - &all)
        } else if all.is_empty()
            && kept
                .first()
                .is_some_and(|port| *port < FIRST_EPHEMERAL_PORT)
        {
            // Require only that any one of these ports is open, since it is unknown which one
            // clients need. A restart may have lost the record of which ports received calls.
            &added | &kept
        } else {
            Ports::new()
        };
        RequiredListeningPorts {
            all,
            one_of,
            any: !kept.is_empty() || !self.called.is_empty(),
        }
    }
}

impl RequiredListeningPorts {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a message that explains which required ports are missing from `listeners`, or `None`
    /// if the requirement is met.
    pub(crate) fn describe_mismatch(&self, listeners: &[SocketAddr]) -> Option<String> {
        let open = reachable_ports(listeners);
        let missing = &self.all - &open;
        let (wanted, expectation) = if !missing.is_empty() {
            (
                &missing,
                format!("the old container listened on {}", format_ports(&missing)),
            )
        } else if !self.one_of.is_empty() && self.one_of.is_disjoint(&open) {
            (
                &self.one_of,
                format!("it is expected to listen on {}", format_ports(&self.one_of)),
            )
        } else if self.any && open.is_empty() {
            return Some("it does not listen on any port, unlike the old container".to_owned());
        } else {
            return None;
        };
        Some(
            match listeners
                .iter()
                .find(|listener| wanted.contains(&listener.port()))
            {
                Some(local) => {
                    format!(
                        "it listens only on {local}, which other containers cannot reach; make it \
                         listen on 0.0.0.0"
                    )
                }
                None => format!("it {}, but {expectation}", describe_listening_ports(&open)),
            },
        )
    }
}

/// Returns the listening ports that are not bound to a loopback address.
pub(crate) fn reachable_ports(listeners: &[SocketAddr]) -> Ports {
    let reachable = listeners
        .iter()
        .filter(|listener| !listener.ip().to_canonical().is_loopback());
    reachable.map(SocketAddr::port).collect()
}

/// Describes the open ports as a phrase for a message, such as "listens on port 80".
pub(crate) fn describe_listening_ports(open: &Ports) -> String {
    if open.is_empty() {
        return "does not listen on any port".to_owned();
    }
    format!("listens on {}", format_ports(open))
}

pub(crate) fn format_ports(ports: &Ports) -> String {
    match ports.len() {
        1 => format!("port {}", format_list(ports)),
        _ => format!("ports {}", format_list(ports)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads words such as `80do`: the port is `d`eclared, in the `i`mage, `o`pen or `c`alled.
    fn usage(words: &str) -> PortUsage {
        let with = |letters: &[char]| {
            let marked = words
                .split_whitespace()
                .filter(|word| word.contains(letters));
            marked
                .map(|word| word.trim_matches(char::is_alphabetic).parse().unwrap())
                .collect()
        };
        PortUsage {
            declared: with(&['d']),
            exposed: with(&['d', 'i']),
            open: with(&['o']),
            called: with(&['c']),
        }
    }

    fn mismatch(old: &str, new: &str) -> Option<String> {
        let new = usage(new);
        let listeners: Vec<_> = new.open.iter().map(|port| ([0; 4], *port).into()).collect();
        usage(old)
            .required_ports(&new.declared, &new.exposed)
            .describe_mismatch(&listeners)
    }

    #[test]
    fn successor_is_judged_by_its_predecessor() {
        for (old, new, passes) in [
            ("", "80i", true),
            ("", "80d 9o", false),
            ("", "80io 9d", true),
            ("80d", "80d", false),
            ("80io", "80i 9o", false),
            ("80do 9o", "80do", true),
            ("80oc 9o", "9o", false),
            ("80oc", "81o", false),
            ("80oc", "81do", true),
            ("80oc", "81io", true),
            ("80oc 9o", "81d 9o", false),
            ("80o", "", false),
            ("80o", "81o", false),
            ("80o", "81do", true),
            ("40000o", "40001o", true),
            ("80do 443dio", "80do 443i", true),
            ("80dioc", "80i 81do", true),
            ("80do 9do", "81d 9do", false),
            ("80io", "80i 81do", true),
            ("80io", "80io 9d", true),
            ("80ioc", "81io", true),
            ("80io 9o", "81i 9o", false),
            ("80do", "", true),
        ] {
            assert_eq!(mismatch(old, new).is_none(), passes, "{old} -> {new}");
        }
    }

    #[test]
    fn unchanged_program_passes_and_none_loses_a_port_that_matters() {
        let marks = ["", "d", "i", "o", "do", "io", "oc", "doc", "ioc"];
        for (main, side) in marks.iter().flat_map(|main| marks.map(|side| (main, side))) {
            let old = format!("80{main} 9{side}");
            let is_sound = old.contains('o') || !old.contains('d');
            assert_eq!(mismatch(&old, &old).is_none(), is_sound, "{old}");
            if main.len() > 1 {
                assert!(mismatch(&old, &old.replacen('o', "", 1)).is_some(), "{old}");
            }
        }
    }

    #[test]
    fn fault_says_where_the_program_listens() {
        assert_eq!(
            mismatch("80do", "80d 9o").unwrap(),
            "it listens on port 9, but the old container listened on port 80"
        );
        let required = usage("80do").required_ports(&[80].into(), &Ports::new());
        let mismatch = required
            .describe_mismatch(&["127.0.0.1:80".parse().unwrap()])
            .unwrap();
        assert!(
            mismatch.contains("127.0.0.1:80, which other containers"),
            "{mismatch}"
        );
    }
}
