/* The last runs that a target has spoiled or delayed. Python asks, so that it goes on where the engine has ended. */
#include "engine.h"

#define KEPT_US 2000000

static struct trouble *slot_of(struct engine *engine, const struct range *of)
{
    assert_held(&engine->lock);
    return &engine->troubles[(of->chunk * 37 + of->fragment) % TROUBLES];
}

void troubles_note(struct engine *engine, const struct run *run, uint32_t target, bool is_late)
{
    *slot_of(engine, &run->at) = (struct trouble){run->at.chunk, now_in_us(), target, run->at.fragment, is_late};
}

const struct trouble *troubles_find(struct engine *engine, const struct range *of, int64_t now_us)
{
    const struct trouble *found = slot_of(engine, of);
    bool is_its = found->chunk == of->chunk && found->fragment == of->fragment;

    return is_its && (!found->is_late || now_us - found->at_us < KEPT_US) ? found : NULL;
}

void troubles_forget_error(struct engine *engine, const struct range *of)
{
    const struct trouble *found = troubles_find(engine, of, now_in_us());

    if (found && !found->is_late)
        *slot_of(engine, of) = (struct trouble){0};
}
