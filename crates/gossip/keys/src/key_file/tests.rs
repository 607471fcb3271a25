use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use bytes::Bytes;

use super::*;

/// 32 bytes of 1, of 2, and 16 bytes of 3.
const KEY_1: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
const KEY_2: &str = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=";
const KEY_3: &str = "AwMDAwMDAwMDAwMDAwMDAw==";

const TIMEOUT: Duration = Duration::from_secs(20);

fn key(text: &str) -> Key {
    parse_key(text).unwrap()
}

#[test]
fn keys_are_base64_with_one_of_three_lengths() {
    assert_eq!(key(KEY_1), Key::new(&[1; 32]).unwrap());
    assert_eq!(key(KEY_3), Key::new(&[3; 16]).unwrap());
    assert!(parse_key(&BASE64.encode(&[7; 24])).is_ok());
    for (text, problem) in [
        ("", KeyTextError::Length(0)),
        ("AQEB", KeyTextError::Length(3)),
        (&BASE64.encode(&[1; 31]), KeyTextError::Length(31)),
        (&BASE64.encode(&[1; 33]), KeyTextError::Length(33)),
        (&KEY_3[..22], KeyTextError::NotBase64),
        ("not a key at all", KeyTextError::NotBase64),
        ("AwMDAwMDAwMDAwMDAwMD-_==", KeyTextError::NotBase64),
    ] {
        assert_eq!(parse_key(text).unwrap_err(), problem, "{text}");
    }
}

#[test]
fn key_file_has_one_key_per_line_and_comments() {
    let path = Path::new("/etc/keys");
    let text = format!("# since March\r\n{KEY_2}\r\n\n  {KEY_1}  \n#{KEY_3}\n");
    let keyring = parse_file(path, &text).unwrap();
    assert_eq!(keyring.keys(), [key(KEY_2), key(KEY_1)]);

    for text in ["", "# nothing\n\n"] {
        let error = parse_file(path, text).unwrap_err().to_string();
        assert!(error.contains("no gossip key"), "{error}");
    }
    let many = String::from_iter((0..17).map(|fill| BASE64.encode(&[fill; 16]) + "\n"));
    let error = parse_file(path, &many).unwrap_err().to_string();
    assert!(error.contains("more than 16"), "{error}");
}

#[test]
fn errors_contain_the_line_number_but_no_key() {
    let secret = "c2VjcmV0IHNlY3JldA";
    let text = format!("{KEY_1}\n{secret}\n");
    let error = parse_file(Path::new("/etc/keys"), &text).unwrap_err();
    let (message, debug) = (error.to_string(), format!("{error:?}"));
    assert!(message.contains("\"/etc/keys\", line 2"), "{message}");
    for text in [message, debug] {
        assert!(!text.contains(&secret[..6]) && !text.contains(&KEY_1[..6]));
    }
}

#[test]
fn first_key_is_never_made_a_comment() {
    let error = |text: String| parse_file(Path::new("/my keys"), &text).unwrap_err();
    assert_eq!(error(format!("# keys\nwrong\n{KEY_1}")).command, "");
    let command = error(format!("{KEY_1}\nwrong")).command;
    assert_eq!(command, "sudo sed -i '2s/^/#/' '/my keys'");
}

struct NoState;

impl memberlist::Delegate for NoState {
    fn local_state(&self, _join: bool) -> Bytes {
        Bytes::new()
    }
}

async fn member(keys: &GossipKeySource) -> Handle {
    let config = memberlist::Config {
        bind: (Ipv4Addr::LOCALHOST, 0).into(),
        keyring: load_keyring(keys).await.unwrap(),
        ..memberlist::Config::lan("a", Ipv4Addr::LOCALHOST.into())
    };
    // Events are dropped without a receiver.
    let (handle, _) = memberlist::start(config, Arc::new(NoState)).await.unwrap();
    handle
}

async fn until_keys_are(gossip: &Handle, expected: &[&str]) {
    let expected: Vec<Key> = expected.iter().map(|text| key(text)).collect();
    let reached = async {
        while *gossip.keys_in_use() != *expected {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let reached = tokio::time::timeout(TIMEOUT, reached).await;
    reached.expect("the file is read in time");
}

#[tokio::test]
async fn key_file_changes_are_applied_to_a_running_member() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("keys");
    let write = |lines: &[&str]| std::fs::write(&path, lines.join("\n")).unwrap();
    write(&[KEY_1]);
    let gossip = member(&GossipKeySource::File(path.clone())).await;
    assert_eq!(*gossip.keys_in_use(), [key(KEY_1)]);
    let shutdown = CancellationToken::new();
    let following = tokio::spawn(watch_key_file(
        path.clone(),
        gossip.clone(),
        shutdown.clone(),
    ));

    for keys in [&[KEY_1, KEY_2][..], &[KEY_2, KEY_1], &[KEY_2]] {
        write(keys);
        until_keys_are(&gossip, keys).await;
    }
    // Orchestrators replace files by rename.
    let new = folder.path().join("new");
    std::fs::write(&new, KEY_3).unwrap();
    std::fs::rename(&new, &path).unwrap();
    until_keys_are(&gossip, &[KEY_3]).await;

    shutdown.cancel();
    following.await.unwrap();
}

#[tokio::test]
async fn missing_or_invalid_file_leaves_the_keys_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("keys");
    std::fs::write(&path, KEY_1).unwrap();
    let gossip = member(&GossipKeySource::File(path.clone())).await;
    for wrong in ["", "# empty", "rubbish!", "AQEB"] {
        std::fs::write(&path, wrong).unwrap();
        let error =
            install_keys_from_file(&path, &gossip, secret_file::read(&path).await).unwrap_err();
        assert!(error.cause.contains("the previous gossip keys stay in use"));
        assert_eq!(*gossip.keys_in_use(), [key(KEY_1)]);
    }
    std::fs::remove_file(&path).unwrap();
    let missing = secret_file::read(&path).await;
    assert!(install_keys_from_file(&path, &gossip, missing).is_err());
    assert_eq!(*gossip.keys_in_use(), [key(KEY_1)]);
    std::fs::write(&path, KEY_2).unwrap();
    install_keys_from_file(&path, &gossip, secret_file::read(&path).await).unwrap();
    assert_eq!(*gossip.keys_in_use(), [key(KEY_2)]);
}

#[tokio::test]
async fn missing_key_file_prevents_the_start() {
    let missing = GossipKeySource::File("/nowhere/keys".into());
    let error = load_keyring(&missing).await.unwrap_err().to_string();
    assert!(error.contains("/nowhere/keys"), "{error}");
    let error = load_keyring(&GossipKeySource::File("/".into()))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("\"/\""), "{error}");
    assert_eq!(load_keyring(&GossipKeySource::None).await.unwrap(), None);
}
