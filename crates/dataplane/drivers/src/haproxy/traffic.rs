//! Traffic counters of HAProxy, read from its admin socket (`show stat`, Management Guide, 9.1).

use std::collections::HashMap;

use super::stat::StatTable;
use proxy::{
    calls::counter_increase,
    traffic::{EndpointTraffic, Traffic},
};

/// Number and total milliseconds of responses, by backend and server. HAProxy reports only the mean
/// time of the last 1,024 responses, so the times are accumulated here.
pub(super) type ResponseTimeTotals = HashMap<String, (u64, f64)>;

/// Adds the counters of each server in HAProxy's `show stat` table to `traffic`. Skips servers
/// without an address or a service port.
pub(super) fn add_server_traffic(
    table: &str,
    port_of: impl Fn(&str) -> Option<u16>,
    sums: &mut ResponseTimeTotals,
    traffic: &mut Traffic,
) {
    let earlier = std::mem::take(sums);
    for row in StatTable::new(table).rows() {
        let (field, number) = (|name| row.text(name), |name| row.number(name));
        let (Some(port), Ok(address)) = (port_of(field("pxname")), field("addr").parse()) else {
            continue;
        };
        let (total, is_http) = (number("stot"), field("mode") == "http");
        let server = format!("{}/{}", field("pxname"), field("svname"));
        let (counted, mut sum_ms) = earlier.get(&server).copied().unwrap_or_default();
        sum_ms += counter_increase(total, counted) as f64 * number("rtime") as f64;
        sums.insert(server, (total, sum_ms));
        let endpoint = EndpointTraffic {
            address,
            via: None,
            requests_total: total,
            in_flight: Some(number("scur")),
            failed: Some(number("econ") + number("eresp")),
            sum_ms: is_http.then_some(sum_ms),
            avoided: field("status").starts_with("DOWN"),
        };
        traffic.port_entry(port).add_endpoint(endpoint, !is_http);
    }
}

#[cfg(test)]
mod tests {
    use super::{super::stat::port_from_proxy_name, *};

    /// Some of the columns of HAProxy 2.6.
    const TABLE: &str = "\
# pxname,svname,scur,stot,econ,eresp,status,rtime,mode,addr,
web-app-8080,a-1,2,10,1,2,UP,5,http,10.0.0.1:80,
web-app-8080,b-2,0,4,0,0,DOWN,1,http,[fd00::2]:80,
grpc-web-app-8080,a-1,1,10,0,0,UP,15,http,10.0.0.1:80,
db-5432,c-3,1,3,0,0,no check,0,tcp,10.0.0.3:5432,
stats,here,0,9,0,0,UP,0,http,,
";

    #[test]
    fn servers_are_counted_for_their_service_port() {
        let mut traffic = Traffic::default();
        add_server_traffic(
            TABLE,
            port_from_proxy_name,
            &mut ResponseTimeTotals::new(),
            &mut traffic,
        );
        assert_eq!(traffic.ports.len(), 2);
        let web = &traffic.ports[&8080];
        assert_eq!((web.requests_total, web.connections_total), (24, 0));
        assert_eq!(web.sum_ms, Some(204.0));
        let [first, second] = &web.endpoints[..] else {
            panic!("two endpoints: {web:?}")
        };
        assert_eq!((first.in_flight, first.failed), (Some(3), Some(3)));
        assert!(second.avoided && !first.avoided);
        let db = &traffic.ports[&5432];
        assert_eq!((db.requests_total, db.connections_total), (0, 3));
        assert_eq!(db.sum_ms, None);
    }

    #[test]
    fn times_add_up_over_readings_and_restarts() {
        let mut sums = ResponseTimeTotals::new();
        let mut read = |sessions, mean_ms| {
            let table = format!(
                "# pxname,stot,rtime,mode,addr\nweb-8080,{sessions},{mean_ms},http,10.0.0.1:80"
            );
            let mut traffic = Traffic::default();
            add_server_traffic(&table, port_from_proxy_name, &mut sums, &mut traffic);
            traffic.ports[&8080].sum_ms
        };
        assert_eq!(read(10, 5.0), Some(50.0));
        assert_eq!(read(12, 10.0), Some(70.0));
        assert_eq!(read(3, 1.0), Some(73.0));
    }
}
