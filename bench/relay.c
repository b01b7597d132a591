// A TCP relay on 127.0.0.1 that delays both directions, to put distance between nodes.
//
// Usage: relay ONE_WAY_MICROSECONDS LISTEN_PORT:TARGET_PORT ...
//
// The signal SIGRTMIN + N cuts off node N, the target of the Nth route: its connections stay open
// and deliver nothing. SIGRTMIN ends the cut.
//
// It shares the CPUs with the servers under test, so it sleeps until the next chunk is due and
// never spins. It works without privileges and without the kernel's netem module.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { LISTENERS = 16, SOCKETS = 128, READ_BYTES = 256 << 10, QUEUE_BYTES = 16 << 20 };
// Where the first bytes of a peer connection name the node that dialled. See src/proto/FORMATS.md.
enum { SENDER_OFFSET = 20 };
static const int64_t SECOND_NS = 1000000000;

// A chunk of length 0 is the end of the stream.
struct chunk {
    struct chunk *next;
    int64_t due_ns;
    size_t length, sent;
    char data[];
};

// A socket and the data waiting to be written to it. Sockets i and i ^ 1 form one connection.
struct end {
    int fd, node;
    bool at_eof, is_blocked;
    size_t queued_bytes;
    struct chunk *head, *tail;
};

static struct end ends[SOCKETS];
static int64_t delay_ns;
static volatile sig_atomic_t cut_node;

static void cut(int signal) { cut_node = signal - SIGRTMIN; }

static bool is_cut(int slot) {
    return cut_node && (ends[slot].node == cut_node || ends[slot ^ 1].node == cut_node);
}

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){
        .sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
}

static int listen_on(int port) {
    struct sockaddr_in address = loopback(port);
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    if (bind(fd, (struct sockaddr *)&address, sizeof address) || listen(fd, 64)) fail("listen");
    return fd;
}

static void accept_connection(int listener, int target_port, int target) {
    int fds[2] = {accept(listener, NULL, NULL), socket(AF_INET, SOCK_STREAM, 0)}, slot = 0;
    while (slot < SOCKETS && ends[slot].fd >= 0) slot += 2;
    struct sockaddr_in address = loopback(target_port);
    bool is_open = fds[0] >= 0 && slot < SOCKETS &&
                   connect(fds[1], (struct sockaddr *)&address, sizeof address) == 0;
    for (int side = 0; side < 2; side++) {
        if (is_open) {
            setsockopt(fds[side], IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
            fcntl(fds[side], F_SETFL, O_NONBLOCK);
            ends[slot + side] = (struct end){.fd = fds[side], .node = side ? target : 0};
        } else if (fds[side] >= 0) {
            close(fds[side]);
        }
    }
}

static void pop_chunk(struct end *end) {
    struct chunk *chunk = end->head;
    end->head = chunk->next;
    end->queued_bytes -= chunk->length;
    free(chunk);
}

static void close_connection(int slot) {
    for (int side = 0; side < 2; side++) {
        struct end *end = &ends[slot ^ side];
        while (end->head) pop_chunk(end);
        close(end->fd);
        *end = (struct end){.fd = -1};
    }
}

static void receive(int slot) {
    static char buffer[READ_BYTES];
    ssize_t length = read(ends[slot].fd, buffer, sizeof buffer);
    if (length < 0 && errno == EAGAIN) return;
    if (length <= 0) {
        length = 0;
        ends[slot].at_eof = true;
    }
    if (!ends[slot].node && length > SENDER_OFFSET) ends[slot].node = buffer[SENDER_OFFSET];
    struct chunk *chunk = malloc(sizeof *chunk + length);
    if (!chunk) fail("malloc");
    *chunk = (struct chunk){.due_ns = now_ns() + delay_ns, .length = length};
    memcpy(chunk->data, buffer, length);
    struct end *to = &ends[slot ^ 1];
    *(to->head ? &to->tail->next : &to->head) = chunk;
    to->tail = chunk;
    to->queued_bytes += length;
}

static void send_due_chunks(int slot, int64_t now) {
    struct end *end = &ends[slot];
    while (end->head && end->head->due_ns <= now && !end->is_blocked && !is_cut(slot)) {
        struct chunk *chunk = end->head;
        ssize_t sent =
            send(end->fd, chunk->data + chunk->sent, chunk->length - chunk->sent, MSG_NOSIGNAL);
        if (chunk->length == 0 || (sent < 0 && errno != EAGAIN)) {
            close_connection(slot);
        } else if (sent < 0) {
            end->is_blocked = true;
        } else if ((chunk->sent += sent) == chunk->length) {
            pop_chunk(end);
        }
    }
}

int main(int argc, char **argv) {
    struct pollfd polled[LISTENERS + SOCKETS];
    int target_ports[LISTENERS], listeners = argc - 2;
    if (listeners < 1 || listeners > LISTENERS) {
        fputs("usage: relay ONE_WAY_MICROSECONDS LISTEN_PORT:TARGET_PORT ...\n", stderr);
        return 2;
    }
    delay_ns = atoll(argv[1]) * 1000;
    for (int i = 0, port; i < listeners; i++) {
        if (sscanf(argv[i + 2], "%d:%d", &port, &target_ports[i]) != 2) {
            fprintf(stderr, "invalid route %s: expected LISTEN_PORT:TARGET_PORT\n", argv[i + 2]);
            return 2;
        }
        polled[i] = (struct pollfd){.fd = listen_on(port), .events = POLLIN};
    }
    for (int slot = 0; slot < SOCKETS; slot++) ends[slot].fd = -1;
    for (int node = 0; node <= listeners; node++) signal(SIGRTMIN + node, cut);
    // By default the kernel may extend every sleep by 50 microseconds.
    prctl(PR_SET_TIMERSLACK, 1UL);

    struct pollfd *sockets = polled + listeners;
    for (;;) {
        int64_t now = now_ns(), wake_ns = now + SECOND_NS;
        for (int slot = 0; slot < SOCKETS; slot++) send_due_chunks(slot, now);
        int used = 0;
        for (int slot = 0; slot < SOCKETS; slot++) {
            struct end *end = &ends[slot];
            bool can_read = !end->at_eof && ends[slot ^ 1].queued_bytes < QUEUE_BYTES;
            short events = (can_read ? POLLIN : 0) | (end->is_blocked ? POLLOUT : 0);
            sockets[slot] = (struct pollfd){.fd = events ? end->fd : -1, .events = events};
            if (end->fd >= 0) used = slot + 1;
            if (end->head && !end->is_blocked && !is_cut(slot) && end->head->due_ns < wake_ns) {
                wake_ns = end->head->due_ns;
            }
        }
        int64_t wait_ns = wake_ns - now_ns();
        if (wait_ns < 0) wait_ns = 0;
        struct timespec timeout = {wait_ns / SECOND_NS, wait_ns % SECOND_NS};
        if (ppoll(polled, listeners + used, &timeout, NULL) < 0 && errno != EINTR) fail("ppoll");
        for (int slot = 0; slot < used; slot++) {
            // A socket that has failed reports it to the next read or write.
            short ready = sockets[slot].revents & (POLLERR | POLLHUP) ? sockets[slot].events
                                                                      : sockets[slot].revents;
            if (ready & POLLOUT) ends[slot].is_blocked = false;
            if (ready & POLLIN) receive(slot);
        }
        for (int i = 0; i < listeners; i++) {
            if (polled[i].revents) accept_connection(polled[i].fd, target_ports[i], i + 1);
        }
    }
}
