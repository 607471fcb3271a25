//! Settings of the HAProxy data plane: mode, files, commands and server pools.

use std::{ops::RangeInclusive, path::PathBuf, time::Duration};

use gotemplate::values::parse_list;
use proxy::haproxy::{HaproxyConfig, HaproxyMode, HaproxyPools};
use proxy::kinds::{KINDS, Kind};

use super::{Origin, reader::Reader};

/// Variables that only the HAProxy data plane uses. Each of them implies a HAProxy to drive.
const TELLING: [&str; 5] = [
    "HAPROXY_TEMPLATE_FILE",
    "HAPROXY_CONFIG_FILE",
    "HAPROXY_PID_FILE",
    "HAPROXY_RELOAD_COMMAND",
    "HAPROXY_VERIFY_COMMAND",
];

pub(super) fn read(reader: &mut Reader<'_>) -> HaproxyConfig {
    let chosen = reader.parsed(
        "SIDECAR_HAPROXY_MODE",
        "auto, classic or runtime",
        |text| match text {
            "auto" => Some(None),
            "classic" => Some(Some(HaproxyMode::Classic)),
            "runtime" => Some(Some(HaproxyMode::Runtime)),
            _ => None,
        },
    );
    let template_file = reader.optional_text("HAPROXY_TEMPLATE_FILE");
    let reload_command = reader.optional_text("HAPROXY_RELOAD_COMMAND");
    let verify_command = reader.optional_text("HAPROXY_VERIFY_COMMAND");
    let has_own_ways =
        template_file.is_some() || reload_command.is_some() || verify_command.is_some();
    HaproxyConfig {
        mode: chosen.unwrap_or(if has_own_ways {
            HaproxyMode::Classic
        } else {
            HaproxyMode::Runtime
        }),
        template_file: template_file.map(PathBuf::from),
        config_file: reader.path("HAPROXY_CONFIG_FILE"),
        pid_file: reader.path("HAPROXY_PID_FILE"),
        reload_command,
        verify_command,
        user: reader.word("HAPROXY_USER"),
        group: reader.word("HAPROXY_GROUP"),
        use_hostnames: reader.switch("HAPROXY_USE_HOSTNAMES"),
        binary: reader.word("SIDECAR_HAPROXY_BINARY"),
        hold_down: reader.duration("SIDECAR_HAPROXY_HOLD_DOWN", Duration::ZERO),
        dir: reader.path("SIDECAR_HAPROXY_DIR"),
        ports: reader.parsed(
            "SIDECAR_HAPROXY_PORTS",
            "ports or ranges of ports such as 8000-11999,13000",
            parse_ranges,
        ),
        pools: reader.parsed(
            "SIDECAR_HAPROXY_POOLS",
            "two numbers from 0 to 8192, HTTP,TCP, not both 0",
            parse_pools,
        ),
    }
}

impl Reader<'_> {
    /// Returns the data plane. `HAPROXY_DISABLE` of the original implies another proxy on the same ports, and HAProxy
    /// settings imply a HAProxy to drive.
    pub(super) fn proxy(&mut self) -> &'static Kind {
        let names: Vec<&str> = KINDS.iter().map(|kind| kind.name).collect();
        let expected = format!("one of {}", names.join(", "));
        let kind = self.parsed("SIDECAR_PROXY", &expected, Kind::named);
        let index = self.settings.len() - 1;
        let is_disabled = self.switch("HAPROXY_DISABLE");
        if self.settings[index].origin != Origin::Default {
            return kind;
        }
        let telling = TELLING
            .into_iter()
            .find(|name| self.environment.get(*name).is_some_and(|it| !it.is_empty()));
        let envoy = self.told_of_envoy();
        let (word, because) = match (envoy, telling) {
            (Some(name), _) if is_disabled => ("envoy", name),
            (None, _) if is_disabled => ("none", "HAPROXY_DISABLE"),
            (_, Some(name)) => ("haproxy", name),
            (_, None) => return kind,
        };
        word.clone_into(&mut self.settings[index].value);
        self.settings[index].origin = Origin::Variable(because.to_owned());
        Kind::named(word).unwrap_or(kind)
    }

    fn path(&mut self, name: &'static str) -> PathBuf {
        let expected = "the path of a file or directory";
        PathBuf::from(self.parsed(name, expected, |text| {
            plain(text).filter(|it| !it.is_empty())
        }))
    }

    /// Reads a value for HAProxy's configuration or for a command: text without blanks.
    fn word(&mut self, name: &'static str) -> String {
        let expected = "text without blanks and control characters";
        self.parsed(name, expected, |text| {
            plain(text).filter(|it| !it.contains(char::is_whitespace))
        })
    }
}

fn plain(text: &str) -> Option<String> {
    (!text.contains(char::is_control)).then(|| text.to_owned())
}

fn parse_ranges(text: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let number = |text: &str| text.parse::<u16>().ok().filter(|port| *port != 0);
    let ranges: Vec<_> = parse_list(text)
        .iter()
        .map(|item| {
            let (first, last) = item.split_once('-').unwrap_or((item, item));
            let (first, last) = (number(first)?, number(last)?);
            (first <= last).then_some(first..=last)
        })
        .collect::<Option<_>>()?;
    (!ranges.is_empty()).then_some(ranges)
}

fn parse_pools(text: &str) -> Option<HaproxyPools> {
    let numbers: Vec<u16> = parse_list(text)
        .iter()
        .map(|item| item.parse().ok().filter(|it| *it <= HaproxyPools::MAX))
        .collect::<Option<_>>()?;
    let [http, tcp] = numbers.try_into().ok()?;
    (http > 0 || tcp > 0).then_some(HaproxyPools { http, tcp })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::resolve;

    #[test]
    fn defaults_are_go_sidecars_paths_and_runtime_mode() {
        let config = resolve(&[("SIDECAR_PROXY", "haproxy")]).unwrap();
        assert_eq!(config.proxy.name, "haproxy");
        let haproxy = config.haproxy;
        assert_eq!(haproxy.mode, HaproxyMode::Runtime);
        assert_eq!(haproxy.config_file, PathBuf::from("/etc/haproxy.cfg"));
        assert_eq!(haproxy.pid_file, PathBuf::from("/var/run/haproxy.pid"));
        let classic = HaproxyConfig {
            mode: HaproxyMode::Classic,
            ..haproxy.clone()
        };
        assert_eq!(
            classic.admin_socket(),
            PathBuf::from("/var/run/haproxy_stats.sock")
        );
        assert_eq!(
            (haproxy.user.as_str(), haproxy.group.as_str()),
            ("haproxy", "")
        );
        assert_eq!(haproxy.ports, [10000..=10999]);
        assert_eq!(
            haproxy.pools,
            HaproxyPools {
                http: 512,
                tcp: 512
            }
        );
    }

    #[test]
    fn a_template_or_a_command_selects_classic_mode() {
        for name in [
            "HAPROXY_TEMPLATE_FILE",
            "HAPROXY_RELOAD_COMMAND",
            "HAPROXY_VERIFY_COMMAND",
        ] {
            let config = resolve(&[(name, "x"), ("SIDECAR_PROXY", "haproxy")]).unwrap();
            assert_eq!(config.haproxy.mode, HaproxyMode::Classic, "{name}");
        }
        let mode = |word| resolve(&[("SIDECAR_HAPROXY_MODE", word)]).map(|it| it.haproxy.mode);
        assert_eq!(mode("classic").unwrap(), HaproxyMode::Classic);
        assert!(mode("fast").is_err());
    }

    #[test]
    fn go_sidecars_haproxy_variables_select_haproxy() {
        let template = ("HAPROXY_TEMPLATE_FILE", "/etc/haproxy.tmpl");
        let config = resolve(&[template]).unwrap();
        assert_eq!(config.proxy.name, "haproxy");
        assert!(
            config
                .lines()
                .iter()
                .any(|it| it == "  * SIDECAR_PROXY: haproxy (environment, HAPROXY_TEMPLATE_FILE)")
        );
        let kind = |more| resolve(&[template, more]).unwrap().proxy.name;
        assert_eq!(kind(("HAPROXY_DISABLE", "true")), "none");
        assert_eq!(kind(("SIDECAR_PROXY", "builtin")), "builtin");
    }

    #[test]
    fn ranges_and_pools_are_checked() {
        let ports = |text| resolve(&[("SIDECAR_HAPROXY_PORTS", text)]).map(|it| it.haproxy.ports);
        assert_eq!(ports("80, 8000-8010").unwrap(), [80..=80, 8000..=8010]);
        for text in ["", "0", "9-8", "1-", "65536", "x"] {
            assert!(ports(text).is_err(), "{text}");
        }
        let pools = |text| resolve(&[("SIDECAR_HAPROXY_POOLS", text)]).map(|it| it.haproxy.pools);
        assert_eq!(pools("8,0").unwrap(), HaproxyPools { http: 8, tcp: 0 });
        for text in ["", "0,0", "1", "1,2,3", "9000,1"] {
            assert!(pools(text).is_err(), "{text}");
        }
        assert!(resolve(&[("HAPROXY_USER", "a\n\tb")]).is_err());
        assert!(resolve(&[("HAPROXY_CONFIG_FILE", "")]).is_err());
    }
}
