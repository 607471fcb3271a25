//! Twenty releases under load.

use std::{thread, time::Instant};

use blackbox::{Lab, Laptop, PROXY_IP, ProjectDirectory, Traffic};

use crate::site;

const RELEASES: usize = 20;
const SERVICE_PORT: u16 = 10_080;
const PER_SECOND: u32 = 15;
/// The broken releases, each with its `FAULT`.
const FAULTS: [(usize, &str); 5] = [
    (3, "import"),
    (7, "late-crash"),
    (10, "migration"),
    (14, "deaf"),
    (18, "worker"),
];
/// Each host's services.
const CHOICES: [&str; 3] = ["db web api worker", "web api worker", "web api worker"];

const COMPOSE: &str = "name: shop
x-app: &app { build: app, image: shop-app, restart: unless-stopped, init: true }
services:
  web:
    image: lab/nginx
    command: [nginx, -e, stderr, -c, /nginx.conf]
    environment: { RELEASE: $WEB }
    stop_signal: SIGQUIT
    volumes: ['./nginx.conf:/nginx.conf:ro']
    labels: { ServicePort_80: '10080' }
    restart: unless-stopped
    depends_on: [api]
  api:
    <<: *app
    command: [python3, -m, gunicorn, --bind=0.0.0.0:8000, --threads=4, 'app:serve']
    expose: ['8000']
    depends_on: { migrate: { condition: service_completed_successfully } }
  worker:
    image: shop-app
    command: [python3, -c, 'import app; app.work()']
    restart: unless-stopped
    init: true
    depends_on: { migrate: { condition: service_completed_successfully } }
  migrate:
    image: shop-app
    command: [python3, -c, 'import app; app.migrate()']
    depends_on: { db: { condition: service_healthy } }
  db:
    image: lab/postgres
    volumes: ['rows:/var/lib/postgresql/data']
    healthcheck: { test: [CMD, pg_isready, -h, 127.0.0.1], interval: 2s, start_period: 2m }
volumes: { rows: {} }
";

/// The imports compile the modules, which would otherwise happen at each start.
const DOCKERFILE: &str = "FROM lab/python
RUN python3 -c 'import gunicorn.app.wsgiapp, gunicorn.workers.gthread, psycopg2, runpy'
COPY app.py /
";

const NGINX: &str = "daemon off; user root; pid /pid; events {}
http { access_log off; server { listen 80; location / { proxy_pass http://api:8000; } } }";

/// The migration takes no lock of its own, like Django's.
const APP: &str = r#"
import os, signal, sys, threading, time
import psycopg2

def connect() -> "psycopg2.extensions.cursor":
    connection = psycopg2.connect(host="db", user="postgres")
    connection.autocommit = True
    return connection.cursor()

def migrate() -> None:
    db = connect()
    db.execute("create table if not exists steps (release int); create table if not exists orders (release int)")
    db.execute("select from steps where release = %s", [RELEASE])
    if db.rowcount == 0:
        time.sleep(1)
        db.execute("select broken" if FAULT == "migration" else "insert into steps values (%s)", [RELEASE])

def work() -> None:
    db = connect()
    while FAULT != "worker":
        db.execute("select count(*) from orders")
        time.sleep(1)
    sys.exit("the worker cannot go on")

own = threading.local()

def serve(request: dict, respond) -> list[bytes]:
    if request["REQUEST_METHOD"] == "POST":
        request["wsgi.input"].read()
        own.db = getattr(own, "db", None) or connect()
        own.db.execute("insert into orders values (%s)", [RELEASE])
        time.sleep(0.02)
    body = str(RELEASE).encode()
    respond("200 OK", [("Content-Length", str(len(body)))])
    return [body]

if "gunicorn" in sys.modules and FAULT == "import":
    raise ImportError("no module named payments")
if "gunicorn" in sys.modules and FAULT == "late-crash":
    threading.Timer(1, os.kill, [os.getppid(), signal.SIGKILL]).start()
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    Http,
    Tcp,
    /// `sidecar compose`, in mode `http`, and then Compose alone.
    Plain,
}

pub(crate) fn run(way: Way) {
    let lab = Lab::exclusive(&["one", "two", "three"]);
    let (daemons, _agents) = site::start(&lab);
    site::import_images(&lab, &daemons);
    let projects = [0, 1, 2].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    let mut laptop = Laptop::new(&lab, "shop");
    if way == Way::Plain {
        for (project, choice) in projects.iter().zip(CHOICES) {
            check_out(project, 0, "");
            project.run(&format!(
                "sidecar deploy {choice} --http=web,api --watch 0s"
            ));
        }
    } else {
        projects
            .iter()
            .for_each(|project| laptop.start_ssh_server(project));
        let ([one, two, three], is_http) = (
            CHOICES.map(|choice| choice.replace(' ', ", ")),
            way == Way::Http,
        );
        laptop.project.write("sidecar.yaml", &format!("hosts: {{one: [{one}], two: [{two}], three: [{three}]}}\nservices: {{web: &mode {{http: {is_http}}}, api: *mode}}"));
        check_out(&laptop.project, 0, "");
        laptop.project.run("sidecar up --watch 0s");
    }
    let database = || daemons[0].inspect("shop-db-1")["State"]["StartedAt"].clone();
    let (database_before, began) = (database(), Instant::now());
    let traffic = Traffic::posts(lab.host(1), (PROXY_IP, SERVICE_PORT).into(), PER_SECOND);
    let (mut broken_reported, mut sound_failed, mut starts) = (0, 0, Vec::new());
    for release in 1..=RELEASES {
        let fault = FAULTS
            .iter()
            .find(|(broken, _)| *broken == release)
            .map_or("", |(_, fault)| fault);
        starts.push(Instant::now());
        let outcome = if way == Way::Plain {
            roll_out_by_compose(&projects, release, fault)
        } else {
            check_out(&laptop.project, release, fault);
            laptop
                .project
                .try_run("sidecar up --timeout 20s --watch 3s")
                .map(drop)
        };
        match outcome {
            Err(_) if !fault.is_empty() => broken_reported += 1,
            Err(output) => {
                sound_failed += 1;
                println!("release {release} has failed:\n{output}");
            }
            Ok(()) => {}
        }
    }
    let report = traffic.stop();
    let query = "select count(*), count(distinct release) from steps";
    let steps = projects[0].run(&format!(
        "docker exec shop-db-1 psql -h 127.0.0.1 -U postgres -Atc '{query}'"
    ));
    let (runs, migrations) = steps.split_once('|').unwrap();
    let of_new = Vec::from_iter(report.failures.iter().filter(|failure| !failure.kept));
    println!(
        "{way:?}: {} of {} POSTs failed, {} on new connections; {broken_reported} of {} broken releases reported, {sound_failed} sound \
         ones failed; {migrations} migrations applied {runs} times; database restarted: {}; {:.0?}",
        report.failed,
        report.requests,
        of_new.len(),
        FAULTS.len(),
        database() != database_before,
        began.elapsed()
    );
    let unexpected = report
        .failures
        .iter()
        .filter(|failure| way == Way::Http || (way == Way::Tcp && !failure.kept));
    for failure in unexpected.take(10) {
        let release = starts.partition_point(|start| *start <= failure.sent);
        println!(
            "  {:.1?} into release {release}: {}",
            failure.sent - starts[release.max(1) - 1],
            failure.error
        );
    }
}

/// Some releases go from host to host, and end at the first that fails. The others go to all at once.
fn roll_out_by_compose(
    projects: &[ProjectDirectory<'_>],
    release: usize,
    fault: &str,
) -> Result<(), String> {
    let script = "sidecar compose && docker compose up -d --build --wait";
    let deploy = |project: &ProjectDirectory<'_>| {
        check_out(project, release, fault);
        project.try_run(script).map(drop)
    };
    if release % 4 == 3 {
        return projects.iter().try_for_each(deploy);
    }
    thread::scope(|scope| {
        let running = Vec::from_iter(
            projects
                .iter()
                .map(|project| scope.spawn(|| deploy(project))),
        );
        running
            .into_iter()
            .try_for_each(|running| running.join().unwrap())
    })
}

/// Writes the files of a release. Every fourth changes nginx too.
fn check_out(project: &ProjectDirectory<'_>, release: usize, fault: &str) {
    let address = if fault == "deaf" {
        "127.0.0.1"
    } else {
        "0.0.0.0"
    };
    std::fs::create_dir_all(project.path().join("app")).unwrap();
    project.write("compose.yaml", &COMPOSE.replace("0.0.0.0", address));
    project.write(".env", &format!("WEB={}", release / 4));
    project.write("nginx.conf", NGINX);
    project.write("app/Dockerfile", DOCKERFILE);
    project.write(
        "app/app.py",
        &format!("RELEASE, FAULT = {release}, {fault:?}\n{APP}"),
    );
}
