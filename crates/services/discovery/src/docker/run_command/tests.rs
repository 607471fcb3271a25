//! Tests of the recreate command, with inspections as Docker 20.10 returns them.

use expect_test::expect;
use serde_json::json;

use super::*;

fn image() -> Value {
    json!({"RepoTags": ["web:latest"], "Config": {
        "Env": ["PATH=/bin"], "Cmd": ["serve"], "Entrypoint": null, "User": "www",
        "Labels": {"vendor": "Acme Inc."}, "ExposedPorts": {"80/tcp": {}},
    }})
}

/// Builds the recreate command for a container of [`image`] with these settings, keyed by JSON
/// pointer.
fn line(settings: &[(&str, Value)], labels: &[(&str, Option<&str>)]) -> Result<String, NoCommand> {
    let mut old = json!({"Id": "a1b2c3d4e5f6a7b8", "Name": "/shop", "Image": "sha256:77",
        "Config": image()["Config"], "Mounts": [],
        "HostConfig": {"NetworkMode": "default", "ShmSize": 67_108_864, "Privileged": false,
            "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0},
            "LogConfig": {"Type": "json-file", "Config": {}}},
        "NetworkSettings": {"Networks": {"bridge": {"Aliases": null, "IPAMConfig": null}}}});
    old["Config"]["Image"] = "web".into();
    old["Config"]["Hostname"] = "a1b2c3d4e5f6".into();
    for (pointer, value) in settings {
        let keys = pointer.split('/').skip(1);
        *keys.fold(&mut old, |parent, key| &mut parent[key]) = value.clone();
    }
    let owned = |(label, value): &(&str, Option<&str>)| ((*label).into(), value.map(Into::into));
    let correction = ContainerCorrection {
        labels: labels.iter().map(owned).collect(),
        ..ContainerCorrection::default()
    };
    recreate_command(&old, &image(), &correction, Some("ServiceName"))
}

#[test]
fn keeps_options_and_omits_image_defaults() {
    let bindings = json!({"80/tcp": [{"HostIp": "", "HostPort": ""}, {"HostIp": "::1", "HostPort": "81"}],
        "53/udp": [{"HostIp": "", "HostPort": "53"}]});
    let settings = [
        ("/HostConfig/PortBindings", bindings),
        ("/HostConfig/RestartPolicy/Name", json!("always")),
        ("/HostConfig/CapAdd", json!(["NET_RAW", "KILL"])),
        ("/Config/Labels/ServiceNam", json!("Shop-1")),
        ("/Config/Labels/team", json!("sales")),
        ("/Config/Entrypoint", json!(["/init", "-v"])),
    ];
    let labels = [("ServiceNam", None), ("ServiceName", Some("Shop-1"))];
    expect!["docker stop a1b2c3d4e5f6 && docker update --restart no a1b2c3d4e5f6 && docker rename a1b2c3d4e5f6 shop-a1b2c3d4e5f6 && docker run -d --name shop --cap-add NET_RAW --cap-add KILL --restart always -p 53:53/udp -p 80 -p '[::1]:81:80' -l team=sales -l ServiceName=Shop-1 --entrypoint /init web -v serve"].assert_eq(&line(&settings, &labels).unwrap());
}

#[test]
fn secrets_are_not_printed_and_volumes_are_kept() {
    let settings = [
        ("/Config/Env", json!(["PATH=/bin", "DB=hunter"])),
        ("/Config/Labels/HealthCheckHeader_X-Id", json!("hunter")),
        (
            "/Config/Labels/HealthCheckArg",
            json!("http://me:hunter@web/"),
        ),
        ("/Config/Labels/users", json!("me:hunter")),
        (
            "/Config/Cmd",
            json!(["db", "--password", "hunter", "hunter2"]),
        ),
        ("/Mounts", json!([{"Type": "volume"}])),
    ];
    let labels = [
        ("HealthCheckArg", None),
        ("HealthCheckArgs", Some("http://me:hunter@web/")),
    ];
    let line = line(&settings, &labels).unwrap();
    assert!(!line.contains("hunter"), "{line}");
    expect![[r#"docker stop a1b2c3d4e5f6 && docker rename a1b2c3d4e5f6 shop-a1b2c3d4e5f6 && docker inspect -f '{{range .Config.Env}}{{println .}}{{end}}' a1b2c3d4e5f6 | docker run -d --name shop -l HealthCheckHeader_X-Id="$(docker inspect -f '{{index .Config.Labels "HealthCheckHeader_X-Id"}}' a1b2c3d4e5f6)" -l users="$(docker inspect -f '{{index .Config.Labels "users"}}' a1b2c3d4e5f6)" -l HealthCheckArgs="$(docker inspect -f '{{index .Config.Labels "HealthCheckArg"}}' a1b2c3d4e5f6)" --env-file /dev/stdin --volumes-from a1b2c3d4e5f6 web db "$(docker inspect -f '{{index .Config.Cmd 1}}' a1b2c3d4e5f6)" "$(docker inspect -f '{{index .Config.Cmd 2}}' a1b2c3d4e5f6)" "$(docker inspect -f '{{index .Config.Cmd 3}}' a1b2c3d4e5f6)""#]].assert_eq(&line);
}

#[test]
fn no_command_stops_a_container_that_removes_itself() {
    let line = line(&[("/HostConfig/AutoRemove", json!(true))], &[]);
    assert_eq!(line, Err(NoCommand::RemovesItself));
}

#[test]
fn moved_tag_is_replaced_by_the_image_id() {
    let line = line(&[("/Config/Image", json!("web:1"))], &[]).unwrap();
    assert!(line.ends_with(" sha256:77"), "{line}");
}

#[test]
fn no_command_if_a_setting_would_be_lost() {
    let volume = ("/Mounts", json!([{"Type": "volume"}]));
    for (pointer, value, lost) in [
        ("/HostConfig/Privileged", json!(true), "Privileged"),
        ("/HostConfig/OfTomorrow", json!(["x"]), "OfTomorrow"),
        ("/HostConfig/Tmpfs", json!({"/tmp": ""}), "Tmpfs"),
        ("/HostConfig/LogConfig/Config/token", json!("x"), "token"),
        ("/NetworkSettings/Networks/back", json!({}), "Networks"),
        ("/Config/Env", json!(["KEY=a\nb"]), "Env"),
        ("/Config/Labels/a\nb", json!("x"), "Labels"),
    ] {
        let line = line(&[volume.clone(), (pointer, value)], &[]);
        assert_eq!(line, Err(NoCommand::LostSetting(lost.to_owned())));
    }
    assert!(line(&[], &[("vendor", None)]).is_err());
}
