//! `sidecar up` compared with `docker compose up -d --build`: `cargo bench -p blackbox --bench releases`.
//!
//! nginx, gunicorn, a worker, a migration and PostgreSQL on three hosts take 20 releases under POSTs, five of them broken. That is
//! done in mode `http`, in mode `tcp`, and with plain Compose. Then the bench prints the command's own time. It takes half an
//! hour; `RELEASES_PARTS=http,tcp,plain,times` selects parts. It needs `apt-get install nginx-light gunicorn python3-psycopg2`.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
#[path = "releases/series.rs"]
mod series;
#[cfg(target_os = "linux")]
#[path = "releases/site.rs"]
mod site;
#[cfg(target_os = "linux")]
#[path = "releases/times.rs"]
mod times;

fn main() {
    #[cfg(target_os = "linux")]
    {
        let parts = std::env::var("RELEASES_PARTS");
        for part in parts
            .as_deref()
            .unwrap_or("http,tcp,plain,times")
            .split(',')
        {
            match part {
                "http" => series::run(series::Way::Http),
                "tcp" => series::run(series::Way::Tcp),
                "plain" => series::run(series::Way::Plain),
                "times" => {
                    times::run();
                    times::run_up();
                }
                other => panic!("RELEASES_PARTS has {other:?}, expected http, tcp, plain or times"),
            }
        }
    }
}
