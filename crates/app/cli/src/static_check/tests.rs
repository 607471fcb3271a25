use config::testing::config_from_variables;
use expect_test::expect;

use super::*;
use crate::{commands::preview_lines, terminal::Output};

/// Returns the preview of a file on a host `web-01` at 10.77.0.1; the path is replaced by `FILE`.
async fn checked(text: &str) -> (String, serde_json::Value) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("static.json");
    std::fs::write(&file, text).unwrap();
    let config = config_from_variables(&[("SIDECAR_ADVERTISE_IP", "10.77.0.1")]);
    let outcome = preview_static_file(&config, file.clone()).await.unwrap();
    let document = serde_json::from_str(&outcome_to_json(&outcome).unwrap()).unwrap();
    let printed = match outcome {
        Ok(preview) => preview_lines(&preview, &Output::in_memory()).join("\n") + "\n",
        Err(error) => error.to_string(),
    };
    (printed.replace(file.to_str().unwrap(), "FILE"), document)
}

const FILE: &str = r#"[
 { "Service": { "Name": "orders-db", "Hostname": "db-1", "ProxyMode": "tcp",
                "Ports": [ { "Port": 5432, "ServicePort": 10432, "IP": "10.20.0.50" } ] },
   "Check": { "Type": "External", "Args": "/bin/ping {{ host }}", "Interval": "5s", "Fall": 3 } },
 { "Service": { "Name": "web", "Ports": [ { "Port": 80, "ServicePort": 10432 },
                                          { "Port": 81 } ] },
   "Check": { "Rise": 1000 } },
 { "Service": { "Name": "old", "ProxyMode": "quic", "Ports": [ { "Port": 9, "ServicePort": 9 } ] } }
]"#;

#[tokio::test]
async fn preview_lists_instances_routes_and_exclusions() {
    let (printed, document) = checked(FILE).await;
    expect![[r#"
        FILE: 3 services, 1 route

        announced:
          SERVICE    ID            HOST    MODE  PORTS                                        CHECK
          orders-db  929ce9d0de8e  db-1    tcp   10.20.0.50:5432/tcp as 10432                 External /bin/ping 10.77.0.1
          web        9c53be3af980  web-01  http  10.77.0.1:80/tcp as 10432, 10.77.0.1:81/tcp  HttpGet http://10.77.0.1:80/version
          old        163af865c015  web-01  quic  10.77.0.1:9/tcp as 9                         HttpGet http://10.77.0.1:9/version

        routed, once the checks pass:
          PORT   SERVICE    MODE  TO
          10432  orders-db  tcp   10.20.0.50:5432

        not routed:
          PORT   SERVICE  ID            BECAUSE
          9      old      163af865c015  its ProxyMode "quic" is not one of http, tcp, ws
          10432  web      9c53be3af980  the ServicePort belongs to orders-db, which keeps it through failed checks and deploys

        remark: static service "old": ProxyMode "quic" is not one of http, tcp, ws; proxies ignore it; correct FILE

        remark: static service "web": number of successes (HealthCheckRise) "1000" is not a whole number from 1 to 100; using 1

        remark: static service "web": no health check given, using the default: HttpGet http://10.77.0.1:80/version

        remark: static service "old": no health check given, using the default: HttpGet http://10.77.0.1:9/version
    "#]].assert_eq(&printed);
    assert_eq!(document["valid"], true);
    let first = &document["services"][0];
    assert_eq!(first["record"]["Hostname"], "db-1");
    assert_eq!(first["check"]["interval_ms"], 5000);
    assert_eq!(first["check"]["args"], "/bin/ping 10.77.0.1");
    let route = &document["routing"]["routes"][0];
    assert_eq!(route["service"], "orders-db");
    assert_eq!(route["endpoints"][0]["address"], "10.20.0.50:5432");
    let reasons = document["routing"]["excluded"].as_array().unwrap().iter();
    let reasons = Vec::from_iter(reasons.map(|claim| &claim["reason"]));
    assert_eq!(reasons, ["unknown-mode", "port-owned"]);
}

#[tokio::test]
async fn errors_have_line_and_column() {
    let (printed, document) = checked("[\n  7\n]").await;
    assert!(printed.contains("line 2, column 3"), "{printed}");
    assert_eq!(document["valid"], false);
    assert_eq!(document["error"]["line"], 2);
    assert_eq!(document["error"]["column"], 3);
    let message = document["error"]["message"].as_str().unwrap();
    assert!(message.contains("[0]"), "{message}");
}

#[tokio::test]
async fn misspelt_service_port_gets_no_second_suggestion() {
    let file =
        r#"[{ "Service": { "Name": "db", "Ports": [ { "Port": 1, "Service_Port": 2 } ] } }]"#;
    let (printed, document) = checked(file).await;
    assert_eq!(document["valid"], true);
    assert!(
        printed.contains(r#"rename it to "ServicePort" in FILE"#),
        "{printed}"
    );
    assert!(!printed.contains("10080"), "{printed}");
}

#[tokio::test]
async fn missing_service_port_gets_valid_suggestion() {
    let file = r#"[
        { "Service": { "Name": "web", "Ports": [ { "Port": 80, "ServicePort": 10080 } ] } },
        { "Service": { "Name": "shop", "Ports": [ { "Type": "udp", "Port": 53, "ServicePort": 53 },
                                                  { "Port": 81 } ] } },
        { "Service": { "Name": "portless" } }
    ]"#;
    let (printed, document) = checked(file).await;
    let remarks = document["remarks"].as_array().unwrap().iter();
    let remarks: Vec<_> = remarks
        .filter_map(|remark| remark.as_str()?.split_once("no traffic is routed to it; "))
        .collect();
    assert_eq!(remarks.len(), 2, "{printed}");
    assert!(remarks[0].0.contains("\"shop\""), "{printed}");
    assert_eq!(remarks[0].1, "add \"ServicePort\": 10081 to its port 81");
    assert!(remarks[1].0.contains("\"portless\""), "{printed}");
    let entry = remarks[1].1.split_once("such as ").unwrap().1;
    let service = format!(r#"[{{ "Service": {{ "Name": "portless", {entry} }} }}]"#);
    let (printed, document) = checked(&service).await;
    let route = &document["routing"]["routes"][0];
    assert_eq!(route["service_port"], 10081, "{printed}");
}
