//! Adds addresses to the loopback interface of macOS, which has no netlink, and finds its gateways.

use std::{net::IpAddr, process::Command};

use rustix::process::Uid;
use sys::subprocess::program_output::run_blocking_with_input;

/// Checks that `user` may change interfaces.
pub(super) fn check_may_add_address(user: Uid) -> Result<(), String> {
    match user.is_root() {
        true => Ok(()),
        false => Err("only root may add addresses".to_owned()),
    }
}

/// Runs the `ifconfig` of `command` as `user`, and blocks until it has added the address.
pub(super) fn add_alias(mut command: Command, user: Uid, wanted: IpAddr) -> Result<(), String> {
    check_may_add_address(user)?;
    command.args(super::ifconfig_arguments(wanted).split(' '));
    match run_blocking_with_input(command.env_clear(), "") {
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns whether the `netstat` of `command` lists a route that leaves through `address`.
pub(super) fn is_gateway(mut command: Command, address: IpAddr) -> bool {
    let output = run_blocking_with_input(command.arg("-rn").env_clear(), "");
    let routes = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&routes).lines().any(|route| {
        let columns = Vec::from_iter(route.split_whitespace());
        matches!(columns[..], [_, gateway, flags, ..]
            if flags.contains('G') && gateway.parse() == Ok(address))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds an address with a shell script in place of `ifconfig`.
    fn add(script: &str, user: u32, address: &str) -> Result<(), String> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script, "ifconfig"]);
        add_alias(command, Uid::from_raw(user), address.parse().unwrap())
    }

    #[test]
    fn root_adds_an_alias_of_lo0() {
        for (address, arguments) in [
            ("192.168.168.168", "lo0,inet,192.168.168.168/32,alias"),
            ("fd00::168", "lo0,inet6,fd00::168/128,alias"),
        ] {
            let script = format!("IFS=,; [ \"$*\" = {arguments} ]");
            assert_eq!(add(&script, 0, address), Ok(()));
        }
    }

    #[test]
    fn alias_of_lo0_is_no_gateway() {
        let routes = "echo default 10.0.0.1 UGScg en0; echo 192.168.168.168 192.168.168.168 UH lo0";
        for (address, expected) in [("10.0.0.1", true), ("192.168.168.168", false)] {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", routes, "netstat"]);
            assert_eq!(is_gateway(command, address.parse().unwrap()), expected);
        }
    }

    #[test]
    fn error_has_the_reason() {
        let failed = add("echo 'bad value' >&2; exit 1", 0, "192.168.168.168");
        assert!(failed.unwrap_err().starts_with("bad value"));
        let refused = add("true", 501, "192.168.168.168");
        assert_eq!(refused.unwrap_err(), "only root may add addresses");
    }
}
