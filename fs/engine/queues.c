/* The queues in which pending runs wait for a worker. */
#include "engine.h"

void queue_init(struct queue *queue)
{
    TAILQ_INIT(&queue->urgent);
    TAILQ_INIT(&queue->ahead);
    queue->bytes = queue->urgent_bytes = 0;
}

struct run *queue_first(struct queue *queue)
{
    return TAILQ_FIRST(TAILQ_EMPTY(&queue->urgent) ? &queue->ahead : &queue->urgent);
}

static struct runs *list_of(const struct run *run)
{
    return run->is_urgent ? &run->queue->urgent : &run->queue->ahead;
}

static void enter(struct queue *queue, struct run *run)
{
    assert(run->state == PENDING && !run->queue);
    run->queue = queue;
    queue->bytes += run_weight(run);
    queue->urgent_bytes += run->is_urgent ? run_weight(run) : 0;
}

void queue_add(struct queue *queue, struct run *run)
{
    enter(queue, run);
    TAILQ_INSERT_TAIL(list_of(run), run, in_list);
}

void queue_add_first(struct queue *queue, struct run *run)
{
    enter(queue, run);
    TAILQ_INSERT_HEAD(list_of(run), run, in_list);
}

void queue_remove(struct run *run)
{
    assert(run->queue);
    TAILQ_REMOVE(list_of(run), run, in_list);
    run->queue->bytes -= run_weight(run);
    run->queue->urgent_bytes -= run->is_urgent ? run_weight(run) : 0;
    run->queue = NULL;
}
