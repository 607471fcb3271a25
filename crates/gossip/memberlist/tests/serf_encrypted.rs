//! Test with a real Serf agent (hashicorp/memberlist 0.2.2) and keys: a member joins it, both list
//! each other as alive, and the keys of both change without losing a member.
//!
//! Needs the `serf` binary, from the Debian package of that name.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::support::*;

const INSTALL: &str = "this test needs the serf program: apt-get install serf";

/// Test keys in the text form of Serf: 32 bytes of 1, of 2, and 16 bytes of 3.
const KEY_1: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
const KEY_2: &str = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=";
const KEY_3_OF_16_BYTES: &str = "AwMDAwMDAwMDAwMDAwMDAw==";

/// A running Serf agent, killed when dropped.
struct Serf {
    agent: Child,
    addr: SocketAddr,
    rpc: String,
    keyring: PathBuf,
}

impl Serf {
    /// Starts an agent on its own address, with the keys in a keyring file or with a single key on
    /// its command line.
    fn start(ip: &str, name: &str, keys: &str) -> Self {
        let folder = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
        let keyring = folder.join(format!("keyring-{ip}.json"));
        let (option, value) = if keys.starts_with('[') {
            fs::write(&keyring, keys).expect("written");
            ("-keyring-file", keyring.to_str().expect("plain path"))
        } else {
            ("-encrypt", keys)
        };
        let (addr, rpc) = (format!("{ip}:7946"), format!("{ip}:7373"));
        let agent = Command::new("serf")
            .args(["agent", "-profile=local", "-log-level=debug"])
            .args(["-node", name, "-bind", &addr, "-rpc-addr", &rpc])
            .args([option, value])
            .stdout(fs::File::create(folder.join(format!("serf-{ip}.log"))).expect("created"))
            .stderr(Stdio::null())
            .spawn()
            .expect(INSTALL);
        Self {
            agent,
            addr: addr.parse().expect("an address"),
            rpc,
            keyring,
        }
    }

    /// Returns the output of a command that queries the agent. It is empty while the agent does not
    /// answer.
    async fn ask(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("serf");
        let (first, rest) = arguments.split_first().expect("a command");
        command
            .arg(first)
            .arg(format!("-rpc-addr={}", self.rpc))
            .args(rest);
        let output = tokio::task::spawn_blocking(move || command.output())
            .await
            .expect("no panic")
            .expect(INSTALL);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Waits until the agent lists these members as alive, and no others in any state.
    async fn wait_for_members(&self, names: &[&str]) {
        let search = async {
            loop {
                let members = self.ask(&["members"]).await;
                let alive = |name: &&str| {
                    members.lines().any(|line| {
                        let mut columns = line.split_whitespace();
                        columns.next() == Some(*name) && columns.any(|column| column == "alive")
                    })
                };
                if members.lines().count() == names.len() && names.iter().all(alive) {
                    return;
                }
            }
        };
        with_timeout(&format!("{} lists {names:?}", self.rpc), search).await;
    }

    /// Changes the keys. Serf sends all members a query of its own, which this crate does not
    /// support, so success is detected by the file in which Serf keeps its keys.
    async fn change_keys(&self, option: &str, expected: &[&str]) {
        // Serf reports that this crate's member did not answer, and it is busy until it has waited
        // for that answer.
        self.ask(&["keys", option]).await;
        let quoted: Vec<String> = expected.iter().map(|key| format!("{key:?}")).collect();
        until(option, || {
            let content = fs::read_to_string(&self.keyring).unwrap_or_default();
            String::from_iter(content.split_whitespace()) == format!("[{}]", quoted.join(","))
        })
        .await;
    }
}

impl Drop for Serf {
    fn drop(&mut self) {
        // The agent may have exited already, so ignore errors.
        let _ = self.agent.kill();
        let _ = self.agent.wait();
    }
}

fn serf_compatible_config(name: &str, ip: &str, keyring: Option<Keyring>) -> Config {
    Config {
        keyring,
        accept_missing_cluster_name: true,
        delegate_versions: [2, 5, 5],
        ..config_at(name, ip)
    }
}

/// Joins the agent, which may still be starting.
async fn join_serf(handle: &Handle, serf: &Serf) {
    let joining = async {
        while handle.join(&[serf.addr]).await.contacted == 0 {
            tokio::time::sleep(20 * MS).await;
        }
    };
    with_timeout("joining Serf", joining).await;
}

fn assert_undisturbed(handle: &Handle, events_rx: &mut Events) {
    assert_no_member_left(events_rx);
    let malformed = handle.stats().malformed;
    // Dialling before the agent listens is not an error of the agent.
    assert!(malformed.is_empty(), "{malformed:?}");
}

#[ignore = "needs serf; tests/run runs it"]
#[tokio::test]
async fn member_joins_serf_with_the_same_key() {
    let short = Key::new(&[3; 16]).expect("16 bytes");
    for (encoded, keyring, ip) in [
        (KEY_1, ring(&[1]), "127.0.0.60"),
        (KEY_3_OF_16_BYTES, Some(Keyring::new(short)), "127.0.0.61"),
    ] {
        let serf = Serf::start(ip, "serf", encoded);
        let (a, mut events_rx) = start(serf_compatible_config("a", ip, keyring)).await;
        join_serf(&a, &serf).await;
        wait_for_members(&[&a], &["a", "serf"]).await;
        serf.wait_for_members(&["a", "serf"]).await;
        wait_for_probes(&[&a]).await;
        assert_undisturbed(&a, &mut events_rx);
    }
}

#[ignore = "needs serf; tests/run runs it"]
#[tokio::test]
async fn serf_agent_with_another_key_or_none_is_not_joined() {
    let serf = Serf::start("127.0.0.62", "serf", KEY_1);
    let (a, _a_events_rx) = start(serf_compatible_config("a", "127.0.0.62", ring(&[1]))).await;
    join_serf(&a, &serf).await;
    for keyring in [ring(&[2]), None] {
        let (stranger, _events_rx) =
            start(serf_compatible_config("stranger", "127.0.0.62", keyring)).await;
        join_fails(&stranger, serf.addr).await;
        join_fails(&a, stranger.local_addr()).await;
    }
    serf.wait_for_members(&["a", "serf"]).await;
    wait_for_members(&[&a], &["a", "serf"]).await;
}

#[ignore = "needs serf; tests/run runs it"]
#[tokio::test]
async fn keys_rotate_together_with_a_serf_agent() {
    let keys = format!("[{KEY_1:?}]");
    let serf = Serf::start("127.0.0.63", "serf", &keys);
    let (a, mut a_events_rx) = start(serf_compatible_config("a", "127.0.0.63", ring(&[1]))).await;
    let (b, mut b_events_rx) = start(serf_compatible_config("b", "127.0.0.64", ring(&[1]))).await;
    join_serf(&a, &serf).await;
    join_serf(&b, &serf).await;
    let all = [&a, &b];
    let names = ["a", "b", "serf"];
    wait_for_members(&all, &names).await;
    serf.wait_for_members(&names).await;

    let use_keys = |handle: &Handle, fills: &[u8]| {
        let keyring = ring(fills).expect("keys");
        handle.replace_keyring(keyring).expect("replaced");
    };
    for handle in all {
        use_keys(handle, &[1, 2]);
    }
    serf.change_keys(&format!("-install={KEY_2}"), &[KEY_1, KEY_2])
        .await;
    wait_for_probes(&all).await;
    use_keys(&a, &[2, 1]);
    wait_for_probes(&all).await;
    serf.change_keys(&format!("-use={KEY_2}"), &[KEY_2, KEY_1])
        .await;
    wait_for_probes(&all).await;
    use_keys(&b, &[2, 1]);
    wait_for_probes(&all).await;
    serf.change_keys(&format!("-remove={KEY_1}"), &[KEY_2])
        .await;
    for handle in all {
        use_keys(handle, &[2]);
        assert_eq!(*handle.keys_in_use(), [key(2)]);
    }
    wait_for_probes(&all).await;
    wait_for_members(&all, &names).await;
    serf.wait_for_members(&names).await;
    assert_undisturbed(&a, &mut a_events_rx);
    assert_undisturbed(&b, &mut b_events_rx);
    // Serf's log of the same period: no member failed, no member came back.
    let log =
        fs::read_to_string(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("serf-127.0.0.63.log"))
            .expect("a log");
    assert!(log.contains("EventMemberJoin: b"), "{log}");
    assert!(!log.contains("EventMemberFailed"), "{log}");
}
