/* The lab's packet forwarder. It forwards IPv4 packets between regions with configurable delay, rate limit and loss.
 *
 *     forwarder CONTROL SEED PORT=ADDRESS...
 *
 * CONTROL and each PORT are open file descriptors inherited from the parent process. A PORT is a TUN interface or a
 * datagram socket, so each read or write transfers one packet. A packet is forwarded to the port whose ADDRESS is the
 * packet's destination. CONTROL is a SOCK_SEQPACKET socket. Each command on it gets one response, and the forwarder
 * exits when the socket is closed. Ports are numbered from 0. The commands are:
 *
 *     set FROM TO DELAY_NS JITTER_NS LOSS BYTES_PER_SECOND QUEUE_BYTES CUT
 *         Configures a link and returns "ok". LOSS is the loss probability multiplied by 2^32. CUT is 0 or 1.
 *     count
 *         Returns a line "FROM TO PACKETS BYTES LOST DROPPED" for each link. PACKETS and BYTES were delivered. LOST
 *         packets were lost at random or because the link was cut. DROPPED packets found the queue full.
 *
 * Each direction between two ports is a separate link. A link never reorders packets, regardless of jitter.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <inttypes.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

enum {
    MAX_PORTS = 16,
    MAX_PACKET_BYTES = 65536,
    MAX_RESPONSE_BYTES = 32768,
    BURST = 64,                /* The number of packets read from one port before the other ports are served. */
    MIN_TIMER_NS = 50 * 1000,  /* The minimum interval between timer wake-ups. */
    IPV4_HEADER_BYTES = 20,    /* The size of an IPv4 header without options. */
    DESTINATION_OFFSET = 16,   /* The offset of the destination address in that header. */
    TIMER = MAX_PORTS,         /* TIMER and CONTROL follow the port numbers in epoll's event data. */
    CONTROL,
};

#define SECOND_NS UINT64_C(1000000000)

struct packet {
    struct packet *next;
    uint64_t arrival_ns;
    size_t size;
    unsigned char content[];
};

struct link {
    uint64_t delay_ns, jitter_ns, loss, bytes_per_second, queue_bytes;
    bool cut;
    uint64_t rng_state;          /* Per link, so that traffic on other links does not affect which packets are lost. */
    uint64_t busy_until_ns;      /* The time at which all queued packets will have been transmitted. */
    uint64_t last_arrival_ns;    /* The arrival time of the most recent packet. */
    struct packet *first, *last; /* The packets in flight, in order. */
    uint64_t packets, bytes, lost, dropped;
};

struct port {
    int descriptor;
    uint32_t address; /* In network byte order. */
};

static struct link links[MAX_PORTS][MAX_PORTS];
static struct port ports[MAX_PORTS];
static int port_count;

static void fail(const char *message)
{
    perror(message);
    exit(1);
}

static uint64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * SECOND_NS + (uint64_t)now.tv_nsec;
}

/* Return a random number from 0 to 2^32 - 1: the upper half of the next splitmix64 output. */
static uint64_t next_random(struct link *link)
{
    uint64_t z = link->rng_state += UINT64_C(0x9E3779B97F4A7C15);
    z = (z ^ (z >> 30)) * UINT64_C(0xBF58476D1CE4E5B9);
    z = (z ^ (z >> 27)) * UINT64_C(0x94D049BB133111EB);
    return (z ^ (z >> 31)) >> 32;
}

static void enqueue(struct link *link, const unsigned char *content, size_t size, uint64_t now)
{
    if (link->cut) {
        link->lost++;
        return;
    }
    uint64_t start = link->busy_until_ns > now ? link->busy_until_ns : now;
    uint64_t queued_bytes = (uint64_t)((__uint128_t)(start - now) * link->bytes_per_second / SECOND_NS);
    if (queued_bytes + size > link->queue_bytes) {
        link->dropped++;
        return;
    }
    link->busy_until_ns = start + size * SECOND_NS / link->bytes_per_second;
    if (next_random(link) < link->loss) { /* The packet is lost in transit, so it has still used bandwidth. */
        link->lost++;
        return;
    }
    uint64_t arrival = link->busy_until_ns + link->delay_ns;
    if (link->jitter_ns)
        arrival += (uint64_t)((__uint128_t)next_random(link) * link->jitter_ns >> 32);
    if (arrival < link->last_arrival_ns)
        arrival = link->last_arrival_ns;
    struct packet *packet = malloc(sizeof *packet + size);
    if (!packet)
        fail("cannot allocate a packet");
    *packet = (struct packet){.arrival_ns = link->last_arrival_ns = arrival, .size = size};
    memcpy(packet->content, content, size);
    if (link->first)
        link->last->next = packet;
    else
        link->first = packet;
    link->last = packet;
}

static void deliver(struct link *link, int descriptor, uint64_t now)
{
    while (link->first && link->first->arrival_ns <= now) {
        struct packet *packet = link->first;
        link->first = packet->next;
        if (link->cut) {
            link->lost++;
        } else if (write(descriptor, packet->content, packet->size) < 0) {
            link->dropped++; /* The receiver's buffer is full. */
        } else {
            link->packets++;
            link->bytes += packet->size;
        }
        free(packet);
    }
}

/* Deliver all packets that are due. Return the arrival time of the next packet, or 0 if none is in flight. */
static uint64_t deliver_due(uint64_t now)
{
    uint64_t next = 0;
    for (int from = 0; from < port_count; from++) {
        for (int to = 0; to < port_count; to++) {
            struct link *link = &links[from][to];
            deliver(link, ports[to].descriptor, now);
            if (link->first && (!next || link->first->arrival_ns < next))
                next = link->first->arrival_ns;
        }
    }
    return next;
}

static void receive(int from)
{
    static unsigned char content[MAX_PACKET_BYTES];
    for (int i = 0; i < BURST; i++) {
        ssize_t size = read(ports[from].descriptor, content, sizeof content);
        if (size <= 0)
            return;
        if (size < IPV4_HEADER_BYTES || content[0] >> 4 != 4)
            continue;
        uint32_t destination;
        memcpy(&destination, content + DESTINATION_OFFSET, sizeof destination);
        for (int to = 0; to < port_count; to++)
            if (to != from && ports[to].address == destination)
                enqueue(&links[from][to], content, (size_t)size, now_ns());
    }
}

static size_t format_counters(char *response)
{
    size_t length = 0;
    for (int from = 0; from < port_count; from++) {
        for (int to = 0; to < port_count; to++) {
            struct link *link = &links[from][to];
            if (from != to)
                length += (size_t)snprintf(response + length, MAX_RESPONSE_BYTES - length,
                                           "%d %d %" PRIu64 " %" PRIu64 " %" PRIu64 " %" PRIu64 "\n", from, to,
                                           link->packets, link->bytes, link->lost, link->dropped);
        }
    }
    return length;
}

static bool configure_link(const char *command)
{
    unsigned from, to, cut;
    struct link parsed;
    if (sscanf(command, "set %u %u %" SCNu64 " %" SCNu64 " %" SCNu64 " %" SCNu64 " %" SCNu64 " %u", &from, &to,
               &parsed.delay_ns, &parsed.jitter_ns, &parsed.loss, &parsed.bytes_per_second, &parsed.queue_bytes,
               &cut) != 8)
        return false;
    if (from >= (unsigned)port_count || to >= (unsigned)port_count || from == to || !parsed.bytes_per_second)
        return false;
    struct link *link = &links[from][to];
    link->delay_ns = parsed.delay_ns;
    link->jitter_ns = parsed.jitter_ns;
    link->loss = parsed.loss;
    link->bytes_per_second = parsed.bytes_per_second;
    link->queue_bytes = parsed.queue_bytes;
    link->cut = cut;
    return true;
}

/* Execute one command from the control socket. Return false once the socket is closed. */
static bool handle_command(int control)
{
    char command[256];
    static char response[MAX_RESPONSE_BYTES];
    ssize_t size = recv(control, command, sizeof command - 1, 0);
    if (size <= 0)
        return size < 0 && errno == EINTR;
    command[size] = 0;
    size_t length;
    if (!strcmp(command, "count"))
        length = format_counters(response);
    else
        length = (size_t)snprintf(response, sizeof response, "%s", configure_link(command) ? "ok" : "invalid command");
    return send(control, response, length, MSG_NOSIGNAL) >= 0;
}

static void watch(int epoll, int descriptor, uint32_t id)
{
    struct epoll_event event = {.events = EPOLLIN, .data.u32 = id};
    if (epoll_ctl(epoll, EPOLL_CTL_ADD, descriptor, &event))
        fail("cannot add a descriptor to epoll");
}

static void run(int control)
{
    int epoll = epoll_create1(0), timer = timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK);
    if (epoll < 0 || timer < 0)
        fail("cannot create the epoll or timer descriptor");
    watch(epoll, control, CONTROL);
    watch(epoll, timer, TIMER);
    for (int i = 0; i < port_count; i++)
        watch(epoll, ports[i].descriptor, (uint32_t)i);
    for (;;) {
        struct epoll_event events[MAX_PORTS + 2];
        int ready = epoll_wait(epoll, events, MAX_PORTS + 2, -1);
        for (int i = 0; i < ready; i++) {
            uint32_t id = events[i].data.u32;
            if (id == CONTROL) {
                if (!handle_command(control))
                    return;
            } else if (id != TIMER) {
                receive((int)id);
            }
        }
        uint64_t now = now_ns(), next = deliver_due(now);
        if (next && next < now + MIN_TIMER_NS)
            next = now + MIN_TIMER_NS;
        struct itimerspec alarm = {.it_value = {(time_t)(next / SECOND_NS), (long)(next % SECOND_NS)}};
        if (timerfd_settime(timer, TFD_TIMER_ABSTIME, &alarm, nullptr)) /* This also clears a pending expiry. */
            fail("cannot set the timer");
    }
}

int main(int argc, char **argv)
{
    if (argc < 3 || argc - 3 > MAX_PORTS) {
        fprintf(stderr, "usage: forwarder CONTROL SEED PORT=ADDRESS... (at most %d ports)\n", MAX_PORTS);
        return 2;
    }
    uint64_t seed = strtoull(argv[2], nullptr, 10);
    for (int i = 3; i < argc; i++) {
        struct port *port = &ports[port_count++];
        char *address = strchr(argv[i], '=');
        port->descriptor = atoi(argv[i]);
        if (!address || inet_pton(AF_INET, address + 1, &port->address) != 1) {
            fprintf(stderr, "forwarder: %s: expected PORT=ADDRESS\n", argv[i]);
            return 2;
        }
    }
    for (int from = 0; from < port_count; from++)
        for (int to = 0; to < port_count; to++)
            links[from][to] = (struct link){.cut = true,
                                            .bytes_per_second = 1,
                                            .rng_state = seed * 1000003 + (uint64_t)(from * MAX_PORTS + to)};
    run(atoi(argv[1]));
    return 0;
}
