// Socket load balancing: replaces the address of a service by that of an instance when a program calls connect() or
// sendto(). From then on the socket communicates with the instance directly.
//
// The agent loads program.o, which `build-bpf` makes from this file. It writes the maps `services`, `turns` and
// `endpoints`; the programs write only counters in them, and the maps `sockets` and `open_calls`. They add entries to
// `calls` and `overflow_calls`, which the agent removes when they are idle.
//
// An address that cannot be replaced stays as it is, and the built-in proxy answers. So all programs return 1.
//
// Containers do not reach every endpoint that their host reaches. The agent marks the services where it knows that
// (`is_host_only`), and `is_shadowed` finds containers that have the address of an endpoint themselves.

typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

// Kernel interface, from linux/bpf.h.
enum { BPF_MAP_TYPE_HASH = 1, BPF_MAP_TYPE_SK_STORAGE = 24 };
enum { BPF_NOEXIST = 1, BPF_F_NO_PREALLOC = 1, BPF_SK_STORAGE_GET_F_CREATE = 1 };
struct bpf_sock {
  u32 bound_dev_if;
  u32 family;
  u32 type;
  u32 protocol;
  u32 mark;
  u32 priority;
  u32 src_ip4;
  u32 src_ip6[4];
  u32 src_port;
  u32 dst_port;
  u32 dst_ip4;
  u32 dst_ip6[4];
  u32 state;
};
struct bpf_sock_addr {
  u32 user_family;
  u32 user_ip4;
  u32 user_ip6[4];
  u32 user_port;
  u32 family;
  u32 type;
  u32 protocol;
  u32 msg_src_ip4;
  u32 msg_src_ip6[4];
  struct bpf_sock *sk __attribute__((aligned(8)));
};
struct sockaddr_in {
  u16 family;
  u16 port;
  u32 ip;
  u32 padding[2];
};
struct sockaddr_in6 {
  u16 family;
  u16 port;
  u32 flow;
  u32 ip[4];
  u32 scope;
};
enum { AF_INET = 2, AF_INET6 = 10, CONNECTED = 1, EADDRNOTAVAIL = 99, BPF_F_CURRENT_NETNS = -1 };
static void *(*const map_lookup)(void *map, const void *key) = (void *)1;
static long (*const map_update)(void *map, const void *key, const void *value, u64 flags) = (void *)2;
static u64 (*const current_control_group)(void) = (void *)80;
static void *(*const socket_storage)(void *map, void *socket, void *initial, u64 flags) = (void *)107;
static int (*const bind)(void *context, void *address, int size) = (void *)64;
static struct bpf_sock *(*const lookup_tcp)(void *context, void *tuple, u32 size, u64 netns, u64 flags) = (void *)84;
static struct bpf_sock *(*const lookup_udp)(void *context, void *tuple, u32 size, u64 netns, u64 flags) = (void *)85;
static long (*const release_socket)(void *socket) = (void *)86;
static u64 (*const netns_cookie)(void *context) = (void *)122;

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define UNROLL _Pragma("clang loop unroll(full)")
#define MAP_NUMBER(name, value) int(*name)[value]
#define MAP_TYPE(name, type) type *name
#define UDP 17
#define MAPPED __builtin_bswap32(0xffff)

// Services that one unconnected UDP socket can use at a time.
#define FLOWS 4

struct service_key {
  u16 port;
  u16 protocol;
};

struct service {
  // Key of the current turns. A change writes new turns first, and then this number.
  u64 generation;
  u32 turns;
  u32 next;
  // Not 0 if the built-in proxy serves containers.
  u64 is_host_only;
};

struct turn {
  u64 generation;
  u32 number;
  u32 padding;
};

// IPv4 addresses are mapped to IPv6. Network byte order.
struct address {
  u32 ip[4];
  u32 port;
};

struct endpoint {
  struct service_key service;
  struct address address;
};

struct flows {
  struct endpoint flow[FLOWS];
};

struct call_key {
  // ID of the client's control group; 0 in `overflow_calls`.
  u64 control_group;
  struct service_key service;
  u32 padding;
};

struct call_counts {
  // Connections, or flows of UDP sockets.
  u64 total;
  // Connections that were closed.
  u64 closed;
};

// The agent sets the sizes of the maps.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_HASH);
  MAP_NUMBER(max_entries, 1);
  MAP_NUMBER(map_flags, BPF_F_NO_PREALLOC);
  MAP_TYPE(key, struct service_key);
  MAP_TYPE(value, struct service);
} services SECTION(".maps");

// Endpoints by their turn.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_HASH);
  MAP_NUMBER(max_entries, 1);
  MAP_NUMBER(map_flags, BPF_F_NO_PREALLOC);
  MAP_TYPE(key, struct turn);
  MAP_TYPE(value, struct endpoint);
} turns SECTION(".maps");

// Number of connections by endpoint. Only endpoints that receive new ones are here.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_HASH);
  MAP_NUMBER(max_entries, 1);
  MAP_NUMBER(map_flags, BPF_F_NO_PREALLOC);
  MAP_TYPE(key, struct endpoint);
  MAP_TYPE(value, u64);
} endpoints SECTION(".maps");

// Replaced addresses by socket. The kernel removes them with the socket. All versions of the programs share this map, so
// another layout needs another name.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_SK_STORAGE);
  MAP_NUMBER(map_flags, BPF_F_NO_PREALLOC);
  MAP_TYPE(key, int);
  MAP_TYPE(value, struct flows);
} sockets SECTION(".maps");

// Calls by client and service.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_HASH);
  MAP_NUMBER(max_entries, 1);
  MAP_NUMBER(map_flags, BPF_F_NO_PREALLOC);
  MAP_TYPE(key, struct call_key);
  MAP_TYPE(value, struct call_counts);
} calls SECTION(".maps");

// Calls that found `calls` full, by service.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_HASH);
  MAP_NUMBER(max_entries, 1);
  MAP_NUMBER(map_flags, BPF_F_NO_PREALLOC);
  MAP_TYPE(key, struct call_key);
  MAP_TYPE(value, struct call_counts);
} overflow_calls SECTION(".maps");

// Entry that has counted the connection of a socket; port 0 if there is none.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_SK_STORAGE);
  MAP_NUMBER(map_flags, BPF_F_NO_PREALLOC);
  MAP_TYPE(key, int);
  MAP_TYPE(value, struct call_key);
} open_calls SECTION(".maps");

// Address of all services.
volatile const u32 bind_ip[4] = {0};
// Cookie of the network namespace in which the built-in proxy was last found.
u64 proxy_netns = 0;

INLINE int is_same_ip(const u32 *one, const volatile u32 *other) {
  return one[3] == other[3] && one[2] == other[2] && one[1] == other[1] && one[0] == other[0];
}

INLINE int is_same_service(const struct service_key *one, const struct service_key *other) {
  return one->port == other->port && one->protocol == other->protocol;
}

// Whether the built-in proxy listens for the requested port in the network namespace of the socket.
INLINE int has_proxy(struct bpf_sock_addr *context, int is_udp) {
  // `struct bpf_sock_tuple`: two addresses and two ports, of which the source address is 0. Steering ignores lookups
  // without a source port.
  u32 ports = context->user_port << 16 | 1;
  u32 tuple4[] = {0, bind_ip[3], ports};
  u32 tuple6[] = {0, 0, 0, 0, bind_ip[0], bind_ip[1], bind_ip[2], bind_ip[3], ports};
  int is_ipv4 = !bind_ip[0] && bind_ip[2] == MAPPED;
  void *tuple = is_ipv4 ? tuple4 : tuple6;
  u32 size = is_ipv4 ? sizeof tuple4 : sizeof tuple6;
  struct bpf_sock *listener = is_udp ? lookup_udp(context, tuple, size, BPF_F_CURRENT_NETNS, 0)
                                     : lookup_tcp(context, tuple, size, BPF_F_CURRENT_NETNS, 0);
  if (!listener)
    return 0;
  // A program that listens at all addresses is found as well.
  u32 ip4 = ((volatile struct bpf_sock *)listener)->src_ip4, ip6 = ((volatile struct bpf_sock *)listener)->src_ip6[0];
  release_socket(listener);
  return (is_ipv4 ? ip4 : ip6) != 0;
}

// Whether the socket belongs to the network of the host: the first namespace of the machine, or that of the built-in proxy.
// The agent cannot pass its own cookie, because programs can read that only since Linux 5.14.
INLINE int is_host(struct bpf_sock_addr *context, int is_udp) {
  u64 netns = netns_cookie(context);
  if (netns == proxy_netns || netns == netns_cookie(0))
    return 1;
  if (!has_proxy(context, is_udp))
    return 0;
  proxy_netns = netns;
  return 1;
}

// Whether the socket's own network namespace has this address, as a container with pasta has that of its host. A socket
// can be bound only to such an address. Binding takes no port here, so it can be undone.
INLINE int is_shadowed(struct bpf_sock_addr *context, int family, const u32 *ip) {
  volatile struct bpf_sock *socket = context->sk;
  if (family == AF_INET) {
    if (socket->src_ip4)
      return socket->src_ip4 == ip[3];
    struct sockaddr_in tested = {.family = AF_INET, .ip = ip[3]}, any = {.family = AF_INET};
    if (bind(context, &tested, sizeof tested) == -EADDRNOTAVAIL)
      return 0;
    bind(context, &any, sizeof any);
    return 1;
  }
  u32 source[] = {socket->src_ip6[0], socket->src_ip6[1], socket->src_ip6[2], socket->src_ip6[3]};
  if (source[0] || source[3])
    return is_same_ip(source, ip);
  struct sockaddr_in6 tested = {.family = AF_INET6, .ip = {ip[0], ip[1], ip[2], ip[3]}}, any = {.family = AF_INET6};
  if (bind(context, &tested, sizeof tested) == -EADDRNOTAVAIL)
    return 0;
  bind(context, &any, sizeof any);
  return 1;
}

// Writes the address of the endpoint whose turn it is. Returns 0 if there is none.
INLINE int select_endpoint(struct endpoint *selected) {
  // The second attempt is for turns that were removed after the first look-up.
  UNROLL for (int attempt = 0; attempt < 2; attempt++) {
    struct service *service = map_lookup(&services, &selected->service);
    if (!service)
      return 0;
    u32 count = service->turns;
    if (!count)
      return 0;
    // Two processors may read the same number. The next turn is then left out, which is fair on average.
    struct turn turn = {.generation = service->generation, .number = service->next % count};
    __sync_fetch_and_add(&service->next, 1);
    struct endpoint *endpoint = map_lookup(&turns, &turn);
    // The kernel may use the memory of a removed entry for another one while it is read here.
    if (endpoint && is_same_service(&endpoint->service, &selected->service)) {
      selected->address = endpoint->address;
      return 1;
    }
  }
  return 0;
}

// Returns 0 if the map is full.
INLINE int add_call(void *map, const struct call_key *key) {
  struct call_counts *counts = map_lookup(map, key);
  if (!counts) {
    // Another processor may add the same entry.
    struct call_counts none = {0, 0};
    map_update(map, key, &none, BPF_NOEXIST);
    counts = map_lookup(map, key);
    if (!counts)
      return 0;
  }
  __sync_fetch_and_add(&counts->total, 1);
  return 1;
}

// Counts a call for its endpoint and for its client. Writes the key of the client's entry.
INLINE void count_call(struct endpoint *endpoint, struct call_key *key) {
  u64 *connections = map_lookup(&endpoints, endpoint);
  if (connections)
    __sync_fetch_and_add(connections, 1);
  key->control_group = current_control_group();
  key->service = endpoint->service;
  if (add_call(&calls, key))
    return;
  key->control_group = 0;
  add_call(&overflow_calls, key);
}

INLINE void count_close(const struct call_key *stored) {
  struct call_key key = *stored;
  if (!key.service.port)
    return;
  struct call_counts *counts = map_lookup(key.control_group ? (void *)&calls : (void *)&overflow_calls, &key);
  if (counts)
    __sync_fetch_and_add(&counts->closed, 1);
}

INLINE void count_connection(struct bpf_sock_addr *context, struct endpoint *endpoint) {
  struct call_key key = {0};
  count_call(endpoint, &key);
  struct call_key *stored = socket_storage(&open_calls, context->sk, 0, BPF_SK_STORAGE_GET_F_CREATE);
  if (!stored)
    return count_close(&key);
  // A socket can connect again after a failure.
  count_close(stored);
  *stored = key;
}

// Selects an endpoint for a connection. A UDP socket would keep its endpoint after that has died, and many programs ignore
// errors and never open another one. So the built-in proxy serves connected ones.
INLINE int select_for_connection(struct bpf_sock_addr *context, int family, struct endpoint *selected) {
  struct service *service = map_lookup(&services, &selected->service);
  if (!service || selected->service.protocol == UDP)
    return 0;
  int is_container = !is_host(context, 0);
  if ((is_container && service->is_host_only) || !select_endpoint(selected))
    return 0;
  if (is_container && is_shadowed(context, family, selected->address.ip)) {
    // pasta repeats the connection on the host, and gets this turn there.
    __sync_fetch_and_add(&service->next, -1);
    return 0;
  }
  struct flows *flows = socket_storage(&sockets, context->sk, 0, BPF_SK_STORAGE_GET_F_CREATE);
  if (!flows)
    return 0;
  struct flows only = {.flow = {*selected}};
  *flows = only;
  count_connection(context, selected);
  return 1;
}

// Selects an endpoint for a datagram of an unconnected socket: the same as for the last one while that is healthy.
INLINE int select_for_datagram(struct bpf_sock_addr *context, struct endpoint *selected) {
  struct service *service = map_lookup(&services, &selected->service);
  if (!service || (service->is_host_only && !is_host(context, 1)))
    return 0;
  // A connected socket may name its peer in `sendto`, and would drop the replies of any other.
  if (context->sk->state == CONNECTED)
    return 0;
  struct flows *flows = socket_storage(&sockets, context->sk, 0, BPF_SK_STORAGE_GET_F_CREATE);
  if (!flows)
    return 0;
  struct endpoint *free = 0;
  UNROLL for (int number = 0; number < FLOWS; number++) {
    struct endpoint *flow = &flows->flow[number];
    struct endpoint known = *flow;
    int is_served = known.service.port && map_lookup(&endpoints, &known);
    if (is_same_service(&known.service, &selected->service)) {
      if (is_served) {
        selected->address = known.address;
        return 1;
      }
      free = flow;
      break;
    }
    if (!is_served && !free)
      free = flow;
  }
  if (!free || !select_endpoint(selected))
    return 0;
  *free = *selected;
  struct call_key key = {0};
  count_call(selected, &key);
  return 1;
}

INLINE struct endpoint requested(struct bpf_sock_addr *context) {
  struct endpoint endpoint = {
      .service = {.port = __builtin_bswap16(context->user_port), .protocol = context->protocol}};
  return endpoint;
}

// Address that the program used for this peer. Returns 0 if it is not an endpoint of the socket.
INLINE int find_service(struct bpf_sock_addr *context, struct address *peer) {
  struct flows *flows = socket_storage(&sockets, context->sk, 0, 0);
  if (!flows)
    return 0;
  UNROLL for (int number = 0; number < FLOWS; number++) {
    struct endpoint *flow = &flows->flow[number];
    if (flow->service.port && flow->address.port == peer->port && is_same_ip(peer->ip, flow->address.ip)) {
      peer->port = __builtin_bswap16(flow->service.port);
      return 1;
    }
  }
  return 0;
}

// Whether the socket is bound to a loopback address. It cannot reach other hosts, but the built-in proxy.
INLINE int is_loopback4(u32 ip) { return (ip & 0xff) == 127; }

INLINE int is_loopback6(const struct bpf_sock *socket) {
  u32 last = socket->src_ip6[3];
  if (socket->src_ip6[0] || socket->src_ip6[1])
    return 0;
  return socket->src_ip6[2] ? socket->src_ip6[2] == MAPPED && is_loopback4(last) : last == __builtin_bswap32(1);
}

INLINE int is_service4(struct bpf_sock_addr *context) {
  return context->user_ip4 == bind_ip[3] && bind_ip[2] == MAPPED && !bind_ip[1] && !bind_ip[0] &&
         !is_loopback4(context->sk->src_ip4);
}

INLINE int is_service6(struct bpf_sock_addr *context) {
  return context->user_ip6[3] == bind_ip[3] && context->user_ip6[2] == bind_ip[2] &&
         context->user_ip6[1] == bind_ip[1] && context->user_ip6[0] == bind_ip[0] && !is_loopback6(context->sk);
}

INLINE void replace4(struct bpf_sock_addr *context, const struct address *address) {
  context->user_ip4 = address->ip[3];
  context->user_port = address->port;
}

INLINE void replace6(struct bpf_sock_addr *context, const struct address *address) {
  context->user_ip6[0] = address->ip[0];
  context->user_ip6[1] = address->ip[1];
  context->user_ip6[2] = address->ip[2];
  context->user_ip6[3] = address->ip[3];
  context->user_port = address->port;
}

INLINE int restore4(struct bpf_sock_addr *context) {
  struct address peer = {.ip = {0, 0, MAPPED, context->user_ip4}, .port = context->user_port};
  if (find_service(context, &peer)) {
    context->user_ip4 = bind_ip[3];
    context->user_port = peer.port;
  }
  return 1;
}

INLINE int restore6(struct bpf_sock_addr *context) {
  struct address peer = {
      .ip = {context->user_ip6[0], context->user_ip6[1], context->user_ip6[2], context->user_ip6[3]},
      .port = context->user_port};
  if (find_service(context, &peer)) {
    context->user_ip6[0] = bind_ip[0];
    context->user_ip6[1] = bind_ip[1];
    context->user_ip6[2] = bind_ip[2];
    context->user_ip6[3] = bind_ip[3];
    context->user_port = peer.port;
  }
  return 1;
}

SECTION("cgroup/connect4") int connect4(struct bpf_sock_addr *context) {
  if (is_service4(context)) {
    struct endpoint selected = requested(context);
    if (select_for_connection(context, AF_INET, &selected))
      replace4(context, &selected.address);
  }
  return 1;
}

SECTION("cgroup/connect6") int connect6(struct bpf_sock_addr *context) {
  if (is_service6(context)) {
    struct endpoint selected = requested(context);
    if (select_for_connection(context, AF_INET6, &selected))
      replace6(context, &selected.address);
  }
  return 1;
}

SECTION("cgroup/sendmsg4") int sendmsg4(struct bpf_sock_addr *context) {
  if (is_service4(context)) {
    struct endpoint selected = requested(context);
    if (select_for_datagram(context, &selected))
      replace4(context, &selected.address);
  }
  return 1;
}

SECTION("cgroup/sendmsg6") int sendmsg6(struct bpf_sock_addr *context) {
  if (is_service6(context)) {
    struct endpoint selected = requested(context);
    if (select_for_datagram(context, &selected))
      replace6(context, &selected.address);
  }
  return 1;
}

SECTION("cgroup/recvmsg4") int recvmsg4(struct bpf_sock_addr *context) { return restore4(context); }
SECTION("cgroup/recvmsg6") int recvmsg6(struct bpf_sock_addr *context) { return restore6(context); }
SECTION("cgroup/getpeername4") int getpeername4(struct bpf_sock_addr *context) { return restore4(context); }
SECTION("cgroup/getpeername6") int getpeername6(struct bpf_sock_addr *context) { return restore6(context); }

SECTION("cgroup/sock_release") int release(struct bpf_sock *socket) {
  struct call_key *stored = socket_storage(&open_calls, socket, 0, 0);
  if (stored)
    count_close(stored);
  return 1;
}

SECTION("license") char program_license[] = "MIT";
