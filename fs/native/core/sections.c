#include "core/sections.h"

void sections_init(struct sections *sections)
{
    mutex_init(&sections->lock);
    pthread_cond_init(&sections->left, NULL);
}

void section_enter(struct section *section, uint64_t node, uint64_t other_node)
{
    assert(section->phase % 2 == 0);
    atomic_store_explicit(&section->nodes[0], node, memory_order_release);
    atomic_store_explicit(&section->nodes[1], other_node, memory_order_release);
    section->phase++;
}

/* Each side writes its variable before it reads the other's, so no wake-up is lost. */
void section_leave(struct sections *sections, struct section *section)
{
    assert(section->phase % 2 == 1);
    section->phase++;
    if (sections->has_waiter) {
        mutex_lock(&sections->lock);
        pthread_cond_signal(&sections->left);
        mutex_unlock(&sections->lock);
    }
}

static void wait_until_left(struct sections *sections, const struct section *section)
{
    unsigned phase = section->phase;

    if (phase % 2 == 0)
        return;
    mutex_lock(&sections->lock);
    assert(!sections->has_waiter);
    sections->has_waiter = true;
    while (section->phase == phase)
        mutex_wait(&sections->lock, &sections->left);
    sections->has_waiter = false;
    mutex_unlock(&sections->lock);
}

void sections_wait(struct sections *sections)
{
    for (unsigned i = 0; i < sections->count; i++)
        wait_until_left(sections, &sections->of[i]);
}

void sections_wait_for(struct sections *sections, uint64_t node)
{
    for (unsigned i = 0; i < sections->count; i++)
        if (sections->of[i].nodes[0] == node || sections->of[i].nodes[1] == node)
            wait_until_left(sections, &sections->of[i]);
}
