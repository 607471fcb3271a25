//! Compatibility tests that use files and SSH sessions recorded by released versions.

use std::{collections::HashSet, fs, process::Command};

use compose::files::{MountedFileUpdatePhase, ProjectDirectory};
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use deploy_state::ServiceStatus;
use problem::Error;
use serde_json::Value;
use sys::{
    json,
    release_fixtures::{self, assert_messages_round_trip},
};

use crate::{
    messages::{
        DiskUsage, HostDescription, HostReport, ImageVariableHistory, MountDigest,
        RemainingHostDeployWork, Request, SessionOptions, TeardownPlan,
    },
    project::SidecarYamlSettings,
    transport::{
        Frame,
        frames::{HELLO_LINE_PREFIX, PROTOCOL_VERSION},
    },
};

#[test]
fn every_key_of_sidecar_yaml_keeps_its_meaning() {
    for (release, text) in release_fixtures::fixture_files("sidecar.yaml") {
        let settings = SidecarYamlSettings::parse(&release, &text);
        assert_eq!(settings.errors, []);
        assert_eq!(settings.name.as_deref(), Some("shop"));
        assert_eq!(settings.files, ["compose.yaml"]);
        assert_eq!(settings.env_files, ["production.env"]);
        assert_eq!(settings.profiles, ["tools"]);
        assert_eq!(settings.exclude, ["notes"]);
        // Version 0.6.0 lacks these keys.
        if release != "ee514dc2" {
            assert_eq!(settings.environment, ["RELEASE", "UNSET"]);
            assert_eq!(settings.include, ["assets"]);
        }
        let hosts = [
            ("one".into(), vec!["web".into(), "admin".into()]),
            ("root@two".into(), vec!["db".into()]),
        ];
        assert_eq!(settings.hosts, hosts);
        let labels = [
            ["web", "ProxyMode", "http"],
            ["web", "SidecarIngress", "true"],
            ["admin", "SidecarDirect", "true"],
            ["admin", "SidecarData", "false"],
            ["db", "SidecarData", "true"],
        ];
        assert_eq!(
            json::encode_to_string(&settings.labels),
            json::encode_to_string(&labels)
        );
    }
}

#[test]
fn recorded_pending_change_applies_and_rolls_back() {
    for (release, recorded) in release_fixtures::fixture_paths("deployed") {
        let home = tempfile::tempdir().unwrap();
        let root = home.path().join("shop");
        let copied = Command::new("cp")
            .arg("-R")
            .args([&recorded, &root])
            .status();
        assert!(copied.unwrap().success());
        let read = |path| fs::read_to_string(root.join(path)).unwrap();
        let record = || json::decode::<Value>(&read(".sidecar-up/sent.json")).unwrap();
        let (old_record, old_file) = (record(), read("start"));

        let mut directory = ProjectDirectory::open(&root).unwrap();
        directory.save().unwrap();
        assert_eq!(
            release_fixtures::differing_json_paths(&old_record, &record(), Value::eq),
            [""; 0],
            "{release}"
        );
        directory
            .update_mounted_files(MountedFileUpdatePhase::Start, None)
            .unwrap();
        assert_eq!(read("start"), "exit 3\n");
        directory
            .update_mounted_files(MountedFileUpdatePhase::Rollback, None)
            .unwrap();
        assert_eq!(read("start"), old_file);
    }
}

#[test]
fn recorded_history_keeps_its_meaning() {
    for (release, recorded) in release_fixtures::fixture_paths("deployed") {
        let record = ProjectDirectory::open(&recorded).unwrap().record;
        // Versions 0.6.0 and 0.7.0 have no history.
        if ["ee514dc2", "8ac9542e"].contains(&&*release) {
            assert_eq!(record.history.deploys, [], "{release}");
            continue;
        }
        // The failed deploys are not listed.
        let [deploy] = &record.history.deploys[..] else {
            panic!("{release}: {:?}", record.history);
        };
        assert_eq!(deploy.image_variables["RELEASE"], "one");
        assert_eq!(deploy.stateful_images["db"], "lab/httpd:1.0");
        assert_eq!(
            record.history.commits.get("DROPPED"),
            deploy.commit.as_ref()
        );
        let variables = record.all_stored_variables();
        assert_eq!(variables.get("DROPPED").unwrap(), "kept");
        let copy = record.failed_move_copy_state("shop_rows").unwrap();
        assert!(copy.is_changed, "{release}");
    }
}

/// Reads a recorded frame from its bytes on the wire, and asserts that this version writes the same
/// bytes.
fn parse_recorded_frame(line: &str) -> Frame {
    let (kind, content) = line.as_bytes().split_at(1);
    let content = match kind {
        b"C" => HEXLOWER.decode(content).unwrap(),
        _ => content.to_vec(),
    };
    let length = u32::try_from(content.len()).unwrap().to_be_bytes();
    let bytes = [kind, &length, &content].concat();
    let (frame, mut written) = (Frame::read(&mut &bytes[..]).unwrap(), Vec::new());
    frame.write(&mut written).unwrap();
    assert_eq!(written, bytes);
    frame
}

fn assert_response_round_trips(request: &Request, response: String) {
    let assert_survives = match request {
        Request::Describe => assert_messages_round_trip::<HostDescription>,
        Request::Lock | Request::FindProbe(..) | Request::AbortMove(_) | Request::FollowLogs(_) => {
            assert_messages_round_trip::<bool>
        }
        // An offer gets two responses, and the second is `null`.
        Request::Offer(_) => assert_messages_round_trip::<Option<Vec<String>>>,
        Request::Check(_) => assert_messages_round_trip::<HostReport>,
        Request::Prepare => assert_messages_round_trip::<RemainingHostDeployWork>,
        Request::Measure(_) => assert_messages_round_trip::<DiskUsage>,
        Request::Invite
        | Request::Send(_)
        | Request::Receive(_)
        | Request::CreateProbe(_)
        | Request::LastLines(_) => assert_messages_round_trip::<String>,
        Request::RevertMove(_) => assert_messages_round_trip::<Vec<String>>,
        Request::PlanTeardown { .. } => assert_messages_round_trip::<TeardownPlan>,
        Request::Identify(_) => assert_messages_round_trip::<Vec<Option<String>>>,
        Request::Compare => assert_messages_round_trip::<Vec<ServiceStatus>>,
        Request::Digest(_) => assert_messages_round_trip::<MountDigest>,
        Request::ImageHistory(_) => assert_messages_round_trip::<ImageVariableHistory>,
        _ => assert_messages_round_trip::<()>,
    };
    assert_survives([response]);
}

#[test]
fn recorded_session_messages_round_trip() {
    for (release, text) in release_fixtures::fixture_files("sessions") {
        let (mut request, mut kinds) = (Request::Describe, HashSet::new());
        for line in text.lines() {
            match line.split_once(' ').unwrap() {
                ("ssh", command) => {
                    let (_, argument) = command.split_once(" sidecar session ").unwrap();
                    SessionOptions::decode(argument).unwrap();
                    let options = BASE64URL_NOPAD.decode(argument.as_bytes()).unwrap();
                    assert_messages_round_trip::<SessionOptions>([
                        String::from_utf8(options).unwrap()
                    ]);
                    request = Request::Describe;
                }
                ("greeting", hello) => {
                    assert_eq!(hello, format!("{HELLO_LINE_PREFIX}{PROTOCOL_VERSION}"));
                }
                (direction, content) => match parse_recorded_frame(content) {
                    Frame::Message(message) if direction == ">" => {
                        request = json::decode(&message).unwrap();
                        kinds.insert(std::mem::discriminant(&request));
                        assert_messages_round_trip::<Request>([message]);
                    }
                    Frame::Message(response) => assert_response_round_trips(&request, response),
                    Frame::Error(error) => assert_messages_round_trip::<Error>([error]),
                    Frame::Chunk(_) | Frame::Heartbeat => {}
                },
            }
        }
        // A new recording must not cover fewer kinds of requests than the last one.
        assert!(kinds.len() >= 30, "{release}: {kinds:?}");
    }
}
