#include "core/lifetime.h"

#include "cache/dirents.h"
#include "cache/expiring.h"
#include "cache/given.h"
#include "cache/known.h"
#include "cache/misses.h"
#include "cache/opens.h"
#include "cache/unloaded.h"
#include "core/askers.h"
#include "core/caps.h"
#include "core/receivers.h"
#include "core/serve.h"
#include "create/creates.h"
#include "read/in_flight.h"
#include "read/reads.h"
#include "write/gathering.h"

void session_init(struct session *session)
{
    session->device.fd = -1;
    session->device.forbidden = &session->records.lock;
    mutex_init(&session->device.trace.lock);
    mutex_init(&session->dirents.lock);
    caps_init(&session->device.load);
    askers_init(&session->askers);
    receivers_init(&session->receivers);
    sections_init(&session->deciding);
    sections_init(&session->replying);
    records_init(&session->records);
    given_init(&session->given);
    in_flight_init(&session->reads.in_flight, &session->device);
    gathering_init(&session->gathering);
    misses_init(&session->misses);
    creates_init(&session->creates);
    unloaded_clear(&session->unloaded);
}

void session_end(struct session *session)
{
    serve_end(session);
    reads_end(session);
    misses_end(session);
    known_end(&session->known);
    /* No other thread is left. */
    session->device.fd = -1;
    session->leases = (struct lease_clock){0};
    creates_end(session);
    gathering_end(&session->gathering);
    opens_end(&session->opens);
    records_clear(&session->records);
    hash_table_clear(&session->shared, free);
    unloaded_clear(&session->unloaded);
    dirents_end(&session->dirents);
    expiring_end(&session->expiring);
    given_end(&session->given);
    askers_end(&session->askers);
}
