// Steering: gives new TCP connections for a port of the bind address to the proxy's socket for that port, before the kernel
// looks for a listener at the number. The packets stay as they are.
//
// The proxy loads program.o, which `build-bpf` makes from this file, and writes both maps.

typedef unsigned int u32;
typedef unsigned long long u64;

// Kernel interface, from linux/bpf.h.
enum { BPF_MAP_TYPE_ARRAY = 2, BPF_MAP_TYPE_SOCKMAP = 15 };
enum { BPF_SK_LOOKUP_F_REPLACE = 1, BPF_SK_LOOKUP_F_NO_REUSEPORT = 2 };
enum { SK_DROP = 0, SK_PASS = 1 };
enum { AF_INET = 2, TCP = 6 };
struct bpf_sk_lookup {
  u64 sk;
  u32 family;
  u32 protocol;
  u32 remote_ip4;
  u32 remote_ip6[4];
  u32 remote_port;
  u32 local_ip4;
  u32 local_ip6[4];
  // In host byte order.
  u32 local_port;
};
static void *(*const map_lookup)(void *map, const void *key) = (void *)1;
static long (*const release_socket)(void *socket) = (void *)86;
static long (*const assign_socket)(void *context, void *socket, u64 flags) = (void *)124;

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define MAP_NUMBER(name, value) int(*name)[value]
#define PORTS 65536
#define MAPPED __builtin_bswap32(0xffff)

// Listening sockets by service port. The kernel removes a socket when it is closed.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_SOCKMAP);
  MAP_NUMBER(max_entries, PORTS);
  MAP_NUMBER(key_size, sizeof(u32));
  MAP_NUMBER(value_size, sizeof(u32));
} listeners SECTION(".maps");

// One bit for each service port without an instance.
struct {
  MAP_NUMBER(type, BPF_MAP_TYPE_ARRAY);
  MAP_NUMBER(max_entries, PORTS / 64);
  MAP_NUMBER(key_size, sizeof(u32));
  MAP_NUMBER(value_size, sizeof(u64));
} refused SECTION(".maps");

// An IPv4 address is mapped to IPv6. Network byte order.
volatile const u32 bind_ip[4] = {0};

INLINE int is_for_bind_address(const volatile struct bpf_sk_lookup *lookup) {
  if (lookup->family == AF_INET)
    return lookup->local_ip4 == bind_ip[3] && bind_ip[2] == MAPPED && !bind_ip[1] && !bind_ip[0];
  return lookup->local_ip6[0] == bind_ip[0] && lookup->local_ip6[1] == bind_ip[1] &&
         lookup->local_ip6[2] == bind_ip[2] && lookup->local_ip6[3] == bind_ip[3];
}

SECTION("sk_lookup")
int steer(struct bpf_sk_lookup *lookup) {
  if (lookup->protocol != TCP || !is_for_bind_address(lookup))
    return SK_PASS;
  // Not a packet: a process searches the real listener at the number, as the agent does to close one of HAProxy.
  if (!lookup->remote_port)
    return SK_PASS;

  u32 port = lookup->local_port;
  void *listener = map_lookup(&listeners, &port);
  if (listener) {
    // During a hand-over two proxies are attached, and the newer one runs later: it replaces the choice of the older.
    // All listeners share one number, so the kernel must not choose another of them.
    assign_socket(lookup, listener, BPF_SK_LOOKUP_F_REPLACE | BPF_SK_LOOKUP_F_NO_REUSEPORT);
    release_socket(listener);
    return SK_PASS;
  }

  u32 word = port / 64;
  u64 *bits = map_lookup(&refused, &word);
  // The kernel answers a dropped lookup with a reset.
  return bits && (*bits >> port % 64 & 1) ? SK_DROP : SK_PASS;
}

SECTION("license") char program_license[] = "MIT";
