/* The chunkservers and their links: which can take a request now, and which needs another link. */
#include "engine.h"

#include <stdlib.h>

#define SERVERS_MAX 65536
#define SERVER_LINKS_MIN 8 /* a server reads for one request of a link at a time, and a disk needs several */
#define SERVER_LINKS_MAX 16
#define DIAL_US 20000 /* about what a TLS handshake takes of both event loops */

struct server *server_numbered(struct engine *engine, uint32_t number)
{
    while (number < SERVERS_MAX && engine->servers_count <= number) {
        struct server **servers = realloc(engine->servers, (engine->servers_count + 1) * sizeof *servers), *server;

        if (!servers)
            return NULL;
        engine->servers = servers;
        if (!(server = calloc(1, sizeof *server)))
            return NULL;
        server->number = (uint32_t)engine->servers_count;
        queue_init(&server->queue);
        servers[engine->servers_count++] = server;
    }
    return number < SERVERS_MAX ? engine->servers[number] : NULL;
}

void server_enlist(struct engine *engine, struct server *server)
{
    assert_held(&engine->lock);
    if (!server->is_listed)
        TAILQ_INSERT_TAIL(&engine->wanted, server, in_wanted);
    server->is_listed = true;
}

/* The most links to one server. A silent server must leave a fetch to the others. */
static size_t links_max(const struct engine *engine)
{
    size_t fetches = fetching_max(engine);
    size_t wanted = smaller(larger(engine->workers.cores / 2, SERVER_LINKS_MIN), SERVER_LINKS_MAX);

    return smaller(wanted, fetches > 1 && engine->map.servers_count > 1 ? fetches - 1 : fetches);
}

/* What waits here can still move to another copy, and be overtaken by runs for which a program waits. */
struct run *server_next_run(const struct engine *engine, struct server *server)
{
    struct run *run = queue_first(&server->queue);

    return run && server->owed_bytes < pace_window_bytes(engine, server) * (run->is_urgent ? 2 : 1) ? run : NULL;
}

bool server_lacks_links(const struct engine *engine, const struct server *server)
{
    return engine->workers.fetching >= fetching_max(engine) ||
           (LIST_EMPTY(&server->idle) && server->links >= links_max(engine));
}

/* A further link would cost a handshake, and take bandwidth from the bytes that are needed first. */
struct run *server_next_in_line(const struct engine *engine, struct server *server)
{
    struct run *run = server->links ? server_next_run(engine, server) : NULL;
    bool others_wait = engine->workers.fetching >= fetching_max(engine);

    return run && !run->is_urgent && !is_whole_and_small(run) && !others_wait && pace_is_of_wire(engine, server) ? run
                                                                                                                 : NULL;
}

/* Small chunks that wait share the next request. They get a further link once their waits have cost as much. */
static bool is_dial_worth_it(struct server *server)
{
    int64_t now_us = now_in_us();

    if (!server->links || !is_whole_and_small(queue_first(&server->queue)))
        return true;
    if (!server->waiting_since_us)
        server->waiting_since_us = now_us;
    return server->waited_us + now_us - server->waiting_since_us >= DIAL_US;
}

static void end_waiting(struct server *server)
{
    if (server->waiting_since_us)
        server->waited_us += now_in_us() - server->waiting_since_us;
    server->waiting_since_us = 0;
}

static void ask_for_link(struct engine *engine, struct server *server)
{
    if (server->dial != SETTLED || server->links >= links_max(engine))
        return;
    if (server->links && stream_now_ms() < server->no_dial_until_ms)
        return;
    if (!is_dial_worth_it(server))
        return;
    server->waiting_since_us = server->waited_us = 0;
    server->dial = WANTS_LINK;
    STAILQ_INSERT_TAIL(&engine->to_dial, server, in_to_dial);
    engine_wake_python(engine);
}

struct server *server_with_work(struct engine *engine)
{
    assert_held(&engine->lock);
    for (struct server *server; (server = TAILQ_FIRST(&engine->wanted));) {
        if (server_next_run(engine, server)) {
            if (!LIST_EMPTY(&server->idle))
                return server;
            if (!server_next_in_line(engine, server))
                ask_for_link(engine, server);
        } else {
            end_waiting(server);
        }
        TAILQ_REMOVE(&engine->wanted, server, in_wanted);
        server->is_listed = false;
    }
    return NULL;
}

struct server *server_begin_dial(struct engine *engine)
{
    struct server *server = STAILQ_FIRST(&engine->to_dial);

    assert_held(&engine->lock);
    if (server) {
        STAILQ_REMOVE_HEAD(&engine->to_dial, in_to_dial);
        server->dial = DIALLING;
    }
    return server;
}

void server_end_dial(struct engine *engine, struct server *server)
{
    if (server->dial == DIALLING)
        server->dial = SETTLED;
    server_enlist(engine, server);
}

struct link *link_take(struct engine *engine, struct server *server)
{
    struct link *link = LIST_FIRST(&server->idle);

    assert_held(&engine->lock);
    assert(server->is_listed && link && link->state == IDLE);
    TAILQ_REMOVE(&engine->wanted, server, in_wanted); /* servers take turns */
    TAILQ_INSERT_TAIL(&engine->wanted, server, in_wanted);
    LIST_REMOVE(link, in_server);
    link->state = BUSY;
    end_waiting(server);
    return link;
}

/* The last one is used first, so that links which are not needed stay idle, and are closed. */
void link_make_idle(struct engine *engine, struct link *link)
{
    link->state = IDLE;
    link->used_ms = stream_now_ms();
    LIST_INSERT_HEAD(&link->server->idle, link, in_server);
    server_enlist(engine, link->server);
}

void link_end(struct engine *engine, struct link *link, int failure)
{
    assert(link->state != DEAD && link->server->links);
    if (link->state == IDLE)
        LIST_REMOVE(link, in_server);
    link->state = DEAD;
    link->failure = failure;
    link->server->links--;
    server_enlist(engine, link->server);
    engine_wake_python(engine);
}
