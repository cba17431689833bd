#include "crew.h"

#define STEPS_EACH 8 /* fewer do not pay for waking a thread */

void crew_init(struct crew *crew, unsigned size_max)
{
    *crew = (struct crew){
        .size_max = Py_MIN(size_max, CREW_MAX),
        .lock = MUTEX_INITIALIZER,
        .has_work = PTHREAD_COND_INITIALIZER,
        .is_finished = PTHREAD_COND_INITIALIZER,
    };
}

static void take_steps(struct crew *crew)
{
    while (crew->untaken) {
        struct transfer *transfer = *crew->transfers++;

        crew->untaken--;
        mutex_unlock(&crew->lock);
        transfer_step(transfer);
        mutex_lock(&crew->lock);
        if (!--crew->unfinished)
            pthread_cond_signal(&crew->is_finished);
    }
}

static void *work(void *argument)
{
    struct crew *crew = argument;

    pthread_setname_np(pthread_self(), "shoal-sockets");
    mutex_lock(&crew->lock);
    while (!crew->ends) {
        if (crew->untaken)
            take_steps(crew);
        else
            mutex_wait(&crew->lock, &crew->has_work);
    }
    mutex_unlock(&crew->lock);
    return NULL;
}

void crew_step(struct crew *crew, struct transfer **transfers, size_t count)
{
    size_t wanted = Py_MIN(count / STEPS_EACH, crew->size_max);

    while (crew->size < wanted && !thread_start(&crew->threads[crew->size], STACK_BYTES, work, crew))
        crew->size++;
    mutex_lock(&crew->lock);
    crew->transfers = transfers;
    crew->untaken = count;
    crew->unfinished = count;
    for (size_t i = 0; i < wanted; i++)
        pthread_cond_signal(&crew->has_work);
    take_steps(crew);
    while (crew->unfinished)
        mutex_wait(&crew->lock, &crew->is_finished);
    mutex_unlock(&crew->lock);
}

void crew_end(struct crew *crew)
{
    mutex_lock(&crew->lock);
    crew->ends = true;
    pthread_cond_broadcast(&crew->has_work);
    mutex_unlock(&crew->lock);
    while (crew->size)
        pthread_join(crew->threads[--crew->size], NULL);
}
