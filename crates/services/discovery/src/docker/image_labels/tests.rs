//! Tests of the filter against a fake daemon.

use net::resolver::Resolver;
use serde_json::{Value, json};
use sys::files::state_file::StateDirectory;

use super::*;
use crate::docker::{
    fixtures::parse,
    tests::fake_daemon::{A, B, FakeDaemon},
};

const SERVICE: &str = "ServiceName=web ServicePort_80=9500 SidecarListener=9500";
const COMMAND: &str = "HealthCheck=External HealthCheckArgs=touch";

fn labels(words: &str) -> Value {
    let words = words.split(' ').filter_map(|word| word.split_once('='));
    Value::from_iter(words)
}

fn image(id: &str, words: &str) -> Value {
    json!({"Id": id, "RepoTags": ["vendor/tool:1"], "Config": {"Labels": labels(words)}})
}

/// A container of the image [`B`], with the image's labels and then its own.
fn container(reference: &str, inherited: &str, own: &str) -> Container {
    let labels = labels(&format!("{inherited} {own}"));
    parse(json!({"Id": A, "Names": ["/tool"], "Image": reference, "ImageID": B, "Labels": labels}))
}

fn policy(is_closed: bool, trusted: &[&str]) -> ImageLabelPolicy {
    let trusted = trusted.iter().map(|text| RepositoryPattern::parse(text));
    ImageLabelPolicy {
        trusted: trusted.map(Option::unwrap).collect(),
        routed: is_closed.then(RoutedRepositories::default),
    }
}

struct Host {
    daemon: FakeDaemon,
    client: DockerClient,
    filter: ImageLabelFilter,
}

impl Host {
    async fn new(policy: ImageLabelPolicy, images: Vec<Value>) -> Self {
        let daemon = FakeDaemon::start(Vec::new());
        *daemon.images.lock().await = images;
        let mut client = DockerClient::new(daemon.endpoint(), Resolver::default());
        client.negotiate_api_version().await.unwrap();
        let filter = ImageLabelFilter::new(policy, &ServiceNaming::default());
        Self {
            daemon,
            client,
            filter,
        }
    }

    /// Returns the names of the labels that the filter removes.
    async fn removed(&mut self, container: &Container) -> String {
        let mut listed = [container.clone()];
        let filtered = self.filter.filter_all(&mut self.client, &mut listed);
        filtered.await.unwrap();
        let labels = container.labels().map(|(label, _)| label);
        Vec::from_iter(labels.filter(|label| listed[0].label(label).is_none())).join(" ")
    }

    async fn inspections(&self) -> usize {
        let requests = self.daemon.requests.lock().await;
        let inspections = requests.iter().filter(|line| line.contains("/images/"));
        inspections.count()
    }
}

#[tokio::test]
async fn closed_host_ignores_service_labels_that_only_the_image_sets() {
    let all = "ServiceName ServicePort_80 SidecarListener";
    let made = "SidecarCompose=shop/db com.docker.compose.project=shop \
                com.docker.compose.service=db com.docker.compose.config-hash=1";
    let renamed = format!("{made} SidecarProject=shop");
    let hash = "com.docker.compose.config-hash=2";
    let elsewhere = format!("{hash} com.docker.compose.project=tools");
    for (inherited, own, expected) in [
        (SERVICE, "", all),
        (SERVICE, SERVICE, all),
        (SERVICE, "Weight=5", all),
        (SERVICE, "ServiceName=mine", "SidecarListener"),
        (SERVICE, "ServicePort_81=9501 SidecarListener=9501", ""),
        ("", SERVICE, ""),
        ("HealthCheck=Tcp ProxyMode=tcp", SERVICE, ""),
        ("\u{200b}ServiceName=web\u{200b}", "", "ServiceName"),
        (
            SERVICE,
            "SidecarCompose=shop/tool",
            "ServicePort_80 SidecarListener",
        ),
        (made, "ServiceName=mine", "SidecarCompose"),
        (made, hash, ""),
        (made, &elsewhere, "SidecarCompose"),
        (&renamed, &elsewhere, "SidecarCompose"),
    ] {
        let mut host = Host::new(policy(true, &[]), vec![image(B, inherited)]).await;
        let removed = host.removed(&container("tool", inherited, own)).await;
        assert_eq!(removed, expected, "{inherited} and {own}");
    }
}

#[tokio::test]
async fn no_host_runs_an_inherited_command() {
    let args = "HealthCheckArgs";
    for (inherited, own, expected) in [
        (COMMAND, "", args),
        ("HealthCheck=eXternal HealthCheckArgs=touch", "", args),
        ("HealthCheckArgs=touch", "HealthCheck=External", args),
        (
            "HealthCheckArgs\u{200b}=touch",
            "HealthCheck=External HealthCheckArgs=true",
            args,
        ),
        (COMMAND, "HealthCheckArgs=true", ""),
        (COMMAND, "HealthCheck=Tcp", ""),
        ("", COMMAND, ""),
    ] {
        for is_closed in [true, false] {
            let mut host = Host::new(policy(is_closed, &[]), vec![image(B, inherited)]).await;
            let removed = host.removed(&container("tool", inherited, own)).await;
            assert_eq!(removed, expected, "{inherited} and {own}");
        }
    }
}

#[tokio::test]
async fn images_are_inspected_once_and_only_if_it_matters() {
    let both = format!("{SERVICE} {COMMAND}");
    for (policy, reference, inherited, inspections) in [
        (policy(false, &[]), "vendor/tool:1", SERVICE, 0),
        (policy(true, &[]), "vendor/tool:1", "Weight=5", 0),
        (policy(true, &["vendor/*"]), "vendor/tool:1", &both, 0),
        (policy(true, &["vendor/*"]), B, &both, 1),
    ] {
        let mut host = Host::new(policy, vec![image(B, inherited)]).await;
        for _ in 0..3 {
            assert_eq!(host.removed(&container(reference, inherited, "")).await, "");
        }
        assert_eq!(host.inspections().await, inspections, "{reference}");
        host.removed(&container("other", "", "")).await;
        assert!(host.filter.images.is_empty());
    }
}

#[tokio::test]
async fn warning_extends_the_setting_and_hides_the_command() {
    let both = format!("{SERVICE} {COMMAND}");
    let mut host = Host::new(policy(true, &["team/*"]), vec![image(B, &both)]).await;
    let tool = container("vendor/tool:1", &both, "");
    host.removed(&tool).await;
    let problem = host.filter.ignored_problem(&tool).unwrap();
    assert_eq!(
        problem.command,
        "SIDECAR_TRUSTED_IMAGES='team/*,vendor/tool'"
    );
    assert!(problem.cause.contains("ServiceName=web") && !problem.cause.contains("touch"));
    let hidden = container("vendor/tool:1", &both, "SidecarDiscover=false");
    assert_eq!(host.filter.ignored_problem(&hidden), None);
}

#[tokio::test]
async fn labels_count_only_if_a_working_daemon_refuses_the_image() {
    let tool = container("vendor/tool:1", COMMAND, "");
    let mut host = Host::new(policy(true, &[]), Vec::new()).await;
    assert_eq!(host.removed(&tool).await, "");
    let problem = host.filter.undescribed_problem().unwrap();
    assert!(problem.cause.starts_with("vendor/tool: "), "{problem}");

    *host.daemon.images.lock().await = vec![image(B, COMMAND)];
    tokio::time::pause();
    tokio::time::advance(RETRY_DELAY).await;
    tokio::time::resume();
    assert_eq!(host.removed(&tool).await, "HealthCheckArgs");
    assert_eq!(host.filter.undescribed_problem(), None);

    let mut host = Host::new(policy(true, &[]), vec![json!({"Id": B, "Config": 7})]).await;
    assert_eq!(host.removed(&tool).await, "HealthCheckArgs");

    let mut host = Host::new(policy(true, &[]), Vec::new()).await;
    std::fs::remove_file(host.daemon.socket()).unwrap();
    let mut listed = [tool];
    let filtered = host.filter.filter(&mut host.client, &mut listed).await;
    assert!(filtered.is_err());
}

#[tokio::test]
async fn restored_container_is_compared_with_the_image_before_its_snapshot() {
    let all = "ServiceName=web HealthCheck=External HealthCheckArgs=touch";
    let snapshot = format!("{all} SidecarPrevious=saved");
    let (restored, both) = ("cc77 vendor/tool:1", "HealthCheckArgs ServiceName");
    for (labels, mark, original, trusted, expected) in [
        (&*snapshot, restored, Some(""), "team/*", ""),
        (&snapshot, restored, None, "team/*", ""),
        (&snapshot, restored, Some(all), "vendor/tool", ""),
        (&snapshot, restored, Some(all), "team/*", both),
        // Restored by 0.9.0, from a snapshot and from the original image.
        (&snapshot, "", None, "team/*", ""),
        (all, "", None, "team/*", both),
        // An image that poses as a snapshot.
        (&snapshot, "saved", None, "team/*", both),
    ] {
        let mut images = vec![image(B, labels)];
        images.extend(original.map(|labels| image("cc77", labels)));
        let mut host = Host::new(policy(true, &[trusted]), images).await;
        let mut container = container("sidecar-previous/0a1b:1", labels, "");
        container.set_label(ROLLBACK_SNAPSHOT_LABEL, Some(mark));
        let removed = host.removed(&container).await;
        assert_eq!(removed, expected, "{labels} {mark} {original:?}");
    }
}

#[tokio::test]
async fn repositories_that_were_routed_keep_their_service_labels_but_no_command() {
    let path = tempfile::tempdir().unwrap();
    let directory = StateDirectory::open(path.path(), true);
    RoutedRepositories::load(&directory, false);
    let policy = ImageLabelPolicy {
        routed: RoutedRepositories::load(&directory, true),
        ..ImageLabelPolicy::default()
    };
    let routed = policy.routed.clone().unwrap();
    let both = format!("{SERVICE} {COMMAND}");
    let mut host = Host::new(policy, vec![image(B, &both), image("cc77", "")]).await;
    let cases = [
        ("routed", "State", json!("running"), true),
        ("undescribed", "ImageID", json!("dd77"), true),
        ("plain", "ImageID", json!("cc77"), false),
        ("stopped", "State", json!("exited"), false),
        ("later", "Created", json!(i64::MAX), false),
        (
            "hidden",
            "Labels",
            labels("ServiceName=web SidecarDiscover=false"),
            false,
        ),
    ];
    let listed = cases.each_ref().map(|(name, key, value, _)| {
        let mut listed = json!({"Id": A, "Image": name, "ImageID": B, "Labels": labels(SERVICE)});
        listed[key] = value.clone();
        parse(listed)
    });
    let recorded = host.filter.record_routed(&mut host.client, &listed);
    recorded.await.unwrap();
    for (name, _, _, expected) in cases {
        assert_eq!(routed.contains(name), expected, "{name}");
    }
    let newer = container("routed:2", &both, "");
    assert_eq!(host.removed(&newer).await, "HealthCheckArgs");
}

#[tokio::test]
async fn ports_count_in_an_image_that_was_built_for_the_deployed_service() {
    let of =
        |project| format!("com.docker.compose.project={project} com.docker.compose.service=web");
    for (built_for, own, removed) in [
        ("shop", "SidecarCompose=shop/web", ""),
        ("other", "SidecarCompose=shop/web", "ServicePort_80"),
        ("shop", "", "ServicePort_80"),
    ] {
        let inherited = format!("ServicePort_80=9500 {}", of(built_for));
        let mut host = Host::new(policy(true, &[]), vec![image(B, &inherited)]).await;
        let container = container("shop-web", &inherited, &format!("{} {own}", of("shop")));
        assert_eq!(host.removed(&container).await, removed, "{built_for} {own}");
    }
}
