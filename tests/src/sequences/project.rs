//! The project of the sequence test, and its files. Pure.
//!
//! | service | has |
//! |---|---|
//! | `web` | the forwarded tag and secret, a caller from another project, and all three hooks |
//! | `db` | a named volume, an anonymous one, and one that is or becomes external |
//! | `app` | `./storage` |
//! | `proxy` | `./storage/public`, read-only |
//! | `worker` | no port, and a volume with its results |
//! | `clerk` | mounts that look like configuration: a file that it rewrites from memory, and a directory below `/etc` |
//!
//! The clerk is replaced with each tag, and moves with the worker. Only its writes are checked, so it is no [`Service`].

use std::fmt;

use serde_json::{Value, json};

/// The image of all services but `web`.
pub(super) const BASE_IMAGE: &str = "shop:base";
/// The network that `web` shares with its caller.
pub(super) const SHARED_NETWORK: &str = "edge";
/// Docker's name of the volume that is or becomes external.
pub(super) const ARCHIVE_VOLUME: &str = "shop_archive";

/// The name of the service whose mounts look like configuration.
pub(super) const CLERK: &str = "clerk";
/// The file in which the clerk keeps its writes, one in each line.
pub(super) const LEDGER_FILE: &str = "ledger.txt";

/// One of the two hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    One,
    Two,
}

impl Place {
    pub(super) const ALL: [Self; 2] = [Self::One, Self::Two];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::Two => "two",
        }
    }

    pub(super) fn other(self) -> Self {
        match self {
            Self::One => Self::Two,
            Self::Two => Self::One,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    Web,
    Db,
    App,
    Proxy,
    Worker,
}

impl Service {
    pub(super) const ALL: [Self; 5] = [Self::Web, Self::Db, Self::App, Self::Proxy, Self::Worker];
    /// The services that move with their data. The proxy moves with the app.
    pub(super) const STATEFUL: [Self; 3] = [Self::Db, Self::App, Self::Worker];

    pub(super) fn is_stateful(self) -> bool {
        Self::STATEFUL.contains(&self)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Db => "db",
            Self::App => "app",
            Self::Proxy => "proxy",
            Self::Worker => "worker",
        }
    }
}

/// The hosts of the services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Placement {
    db: Place,
    app: Place,
    worker: Place,
    /// `web` always runs on the first host, and may also run on the second.
    pub(super) has_second_web: bool,
}

impl Placement {
    pub(super) const FIRST: Self = Self {
        db: Place::One,
        app: Place::One,
        worker: Place::One,
        has_second_web: false,
    };

    /// Returns the first host of a service, which is the only one except for `web`.
    pub(super) fn home(self, service: Service) -> Place {
        match service {
            Service::Web => Place::One,
            Service::Db => self.db,
            Service::App | Service::Proxy => self.app,
            Service::Worker => self.worker,
        }
    }

    pub(super) fn runs(self, service: Service, place: Place) -> bool {
        self.home(service) == place || (service == Service::Web && self.has_second_web)
    }

    /// Places a stateful service on the other host.
    pub(super) fn move_service(&mut self, service: Service) {
        let place = match service {
            Service::Db => &mut self.db,
            Service::App | Service::Proxy => &mut self.app,
            Service::Worker => &mut self.worker,
            Service::Web => unreachable!("web has no data to move"),
        };
        *place = place.other();
    }
}

/// Where services run and keep their data. A rollback of the code leaves this as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) placement: Placement,
    /// Whether `sidecar.yaml` lists the second host even if that runs nothing.
    pub(super) lists_second_host: bool,
    /// The number in the database's `PGDATA`.
    pub(super) data_directory: u32,
    /// The number in the name of the database's volume.
    pub(super) orders_volume: u32,
    pub(super) has_named_journal: bool,
    pub(super) has_external_archive: bool,
    /// Whether the database has `data: false`, which only a suggested fix sets.
    pub(super) has_disposable_database: bool,
    /// Whether the ledger is under `exclude`, as `up` suggests once the host has changed it.
    pub(super) excludes_ledger: bool,
}

impl Layout {
    pub(super) fn new(has_external_archive: bool) -> Self {
        Self {
            placement: Placement::FIRST,
            lists_second_host: false,
            data_directory: 1,
            orders_volume: 1,
            has_named_journal: false,
            has_external_archive,
            has_disposable_database: false,
            excludes_ledger: false,
        }
    }

    /// Returns the directory of the orders, relative to their volume.
    pub(super) fn data_directory(&self) -> String {
        format!("v{}", self.data_directory)
    }

    /// Returns Docker's name of the volume with the orders.
    pub(super) fn orders_volume(&self) -> String {
        format!("shop_orders{}", self.orders_volume)
    }
}

/// A tag of the image of `web`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tag {
    pub(super) number: u32,
    /// Whether the program in this image exits at once.
    pub(super) is_broken: bool,
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_broken { "-broken" } else { "" };
        write!(f, "v{}{suffix}", self.number)
    }
}

/// A version of the code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Code {
    /// The tag with which a pipeline deploys this version.
    pub(super) tag: Tag,
    /// The version of the worker, which is in the Compose file.
    pub(super) worker: u32,
    /// A service that the Compose file breaks. Only a tag breaks `web`.
    broken: Option<Service>,
}

impl Code {
    pub(super) const FIRST: Self = Self {
        tag: Tag {
            number: 1,
            is_broken: false,
        },
        worker: 0,
        broken: None,
    };

    pub(super) fn broken(&self) -> Option<Service> {
        self.broken
            .or_else(|| self.tag.is_broken.then_some(Service::Web))
    }

    pub(super) fn breaks(&self, service: Service) -> bool {
        self.broken == Some(service) || (service == Service::Web && self.tag.is_broken)
    }

    pub(super) fn set_broken(&mut self, service: Option<Service>) {
        self.tag.is_broken = service == Some(Service::Web);
        self.broken = service.filter(|service| *service != Service::Web);
    }
}

/// Returns the name and the text of each file of a checkout. `queue` is the URL from which `web` and the worker take their writes.
pub(super) fn files(code: &Code, layout: &Layout, queue: &str) -> [(&'static str, String); 4] {
    [
        (
            "compose.yaml",
            format!("{:#}\n", compose_file(code, layout, queue)),
        ),
        ("sidecar.yaml", format!("{:#}\n", settings(layout))),
        // Stands for the source code of the image, so that each tag has a commit.
        ("web.txt", format!("{}\n", code.tag)),
        (LEDGER_FILE, "ledger\n".to_owned()),
    ]
}

fn compose_file(code: &Code, layout: &Layout, queue: &str) -> Value {
    let orders = format!("orders{}", layout.orders_volume);
    let mut file = json!({
        "services": {
            "web": {
                "image": "shop:${TAG}",
                "environment": { "DATABASE_URL": "postgres://shop:${DB_PASSWORD}@db/shop", "QUEUE": queue },
                "networks": ["default", SHARED_NETWORK],
                "pre_start": [{ "command": ["/service", "migrate"] }],
                "post_start": [{ "command": ["sh", "-c", ": >/warm"] }],
                "pre_stop": [{ "command": ["sh", "-c", "rm -f /warm"] }],
            },
            CLERK: {
                "image": BASE_IMAGE,
                "restart": "unless-stopped",
                "environment": { "ROLE": CLERK, "QUEUE": queue, "VERSION": code.tag.number.to_string() },
                "expose": ["80"],
                "volumes": [format!("./{LEDGER_FILE}:/{LEDGER_FILE}"), "/etc/opt/accounts:/accounts"],
            },
            "db": {
                "environment": { "PGDATA": format!("/data/{}", layout.data_directory()) },
                "volumes": [format!("{orders}:/data"), "/journal", "archive:/archive"],
            },
            "app": { "volumes": ["./storage:/storage"] },
            "proxy": { "volumes": ["./storage/public:/files:ro"] },
            "worker": {
                "environment": { "VERSION": code.worker.to_string(), "QUEUE": queue },
                "volumes": ["results:/results"],
            },
        },
        "volumes": { &orders: {}, "archive": {}, "results": {} },
        "networks": { SHARED_NETWORK: { "external": true } },
    });
    for service in Service::ALL {
        let entry = &mut file["services"][service.name()];
        entry["restart"] = json!("unless-stopped");
        entry["environment"]["ROLE"] = json!(service.name());
        if service != Service::Web {
            entry["image"] = json!(BASE_IMAGE);
        }
        if service != Service::Worker {
            entry["expose"] = json!(["80"]);
        }
        if code.broken == Some(service) {
            entry["environment"]["BROKEN"] = json!("yes");
        }
    }
    // With this policy, a restart of Docker also starts a stopped container.
    file["services"]["db"]["restart"] = json!("always");
    if layout.has_named_journal {
        file["services"]["db"]["volumes"][1] = json!("journal:/journal");
        file["volumes"]["journal"] = json!({});
    }
    if layout.has_external_archive {
        file["volumes"]["archive"] = json!({ "external": true, "name": ARCHIVE_VOLUME });
    }
    file
}

fn settings(layout: &Layout) -> Value {
    let mut settings = json!({ "name": "shop", "environment": ["TAG", "DB_PASSWORD"] });
    for place in Place::ALL {
        let services = Service::ALL.into_iter();
        let placed = services.filter(|service| layout.placement.runs(*service, place));
        let mut names = Vec::from_iter(placed.map(Service::name));
        names.extend(
            layout
                .placement
                .runs(Service::Worker, place)
                .then_some(CLERK),
        );
        if !names.is_empty() || layout.lists_second_host {
            settings["hosts"][place.name()] = json!(names);
        }
    }
    if layout.excludes_ledger {
        settings["exclude"] = json!([LEDGER_FILE]);
    }
    if layout.has_disposable_database {
        settings["services"] = json!({ "db": { "data": false } });
    }
    settings
}
