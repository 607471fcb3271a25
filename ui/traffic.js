// Traffic of this host's data plane: converts its counters, sent every two seconds, into rates. Unknown values are null
// in events and NaN here.

// Number of rates: two minutes.
const KEPT = 60;

const known = number => number === null || number === undefined ? NaN : number;

class Series {
  rates = new Float32Array(KEPT);
  length = 0;
  before = null;
  rate = NaN;
  latency = NaN;
  inFlight = NaN;
  failed = 0;
  avoided = false;

  // `total` counts requests, or connections if there are no requests; `sum` is their total time in milliseconds.
  take(time, total, sum) {
    const before = this.before;
    if (before && time <= before.time) return;
    this.before = { time, total, sum };
    if (!before) return;
    // A lower value means that the proxy restarted and counts from zero.
    const more = total >= before.total ? total - before.total : total;
    const took = sum >= before.sum ? sum - before.sum : sum;
    this.latency = more > 0 ? took / more : NaN;
    this.put(more / ((time - before.time) / 1000));
  }

  put(rate) {
    this.rate = rate;
    if (this.length === KEPT) this.rates.copyWithin(0, 1);
    else this.length++;
    this.rates[this.length - 1] = rate;
  }

  values() {
    return this.rates.subarray(0, this.length);
  }
}

// Name of an endpoint. Containers of different hosts may have the same address, so it includes the tunnel.
export const destination = ({ address, via }) => via ? `${address} via ${via}` : address;

// A port of a project's service, to which stand-ins lead. It is text, since a service port may have the same number.
export const namedPort = (number, isUdp) => isUdp ? `${number}/udp` : String(number);

// Key of a port: a service port is unique on a host, a named port within its service.
export const portKey = (port, service) => service ? `${port} ${service}` : String(port);

export class Traffic {
  ports = new Map();
  all = new Series();
  // Reason for missing figures.
  trouble = "";
  revision = 0;

  forget() {
    this.ports = new Map();
    this.all = new Series();
    this.revision++;
  }

  take(event) {
    this.trouble = event.trouble || "";
    this.revision++;
    if (this.trouble) return;
    const ports = new Map();
    for (const it of [...event.ports, ...event.named_ports || []]) {
      const key = portKey(namedPort(it.service_port, it.udp), it.service);
      const port = this.ports.get(key) || { series: new Series(), endpoints: new Map(), requests: false };
      const time = Date.parse(it.at);
      // A service in mode tcp has connections and no requests.
      port.requests ||= it.requests_total > 0;
      port.series.take(time, port.requests ? it.requests_total : it.connections_total, known(it.sum_ms));
      port.series.inFlight = known(it.connections_open);
      port.series.failed = 0;
      const endpoints = new Map();
      for (const at of it.endpoints) {
        const series = port.endpoints.get(destination(at)) || new Series();
        series.take(time, at.requests_total, known(at.sum_ms));
        series.inFlight = known(at.in_flight);
        series.failed = at.failed || 0;
        series.avoided = at.avoided;
        port.series.failed += series.failed;
        endpoints.set(destination(at), series);
      }
      port.endpoints = endpoints;
      if (endpoints.size) port.series.inFlight = sum([...endpoints.values()].map(at => at.inFlight));
      ports.set(key, port);
    }
    this.ports = ports;
    this.total();
  }

  // Sums up all ports; the mean latency is weighted by the number of requests.
  total() {
    const all = [...this.ports.values()].map(port => port.series).filter(series => series.length);
    if (this.ports.size && !all.length) return;
    const timed = all.filter(series => series.rate > 0 && Number.isFinite(series.latency));
    const answers = sum(timed.map(series => series.rate));
    this.all.latency = sum(timed.map(series => series.rate * series.latency)) / answers;
    this.all.inFlight = sum(all.map(series => series.inFlight).filter(Number.isFinite));
    this.all.put(sum(all.map(series => series.rate)));
  }

  port(key) {
    return this.ports.get(key) || null;
  }

  endpoint(key, address) {
    return this.port(key)?.endpoints.get(address) || null;
  }
}

function sum(numbers) {
  return numbers.reduce((all, number) => all + number, 0);
}
