#include "core/users.h"

struct user *users_of(struct load *load, enum use use, uint64_t node)
{
    return load->users[use][node % USER_SETS];
}

struct group *user_group(struct user *user)
{
    if (!user->group && user->caller && user->caller->thread == user->thread)
        user->group = user->caller->group;
    return user->group;
}

void user_note(struct load *load, enum use use, uint64_t node, struct caller *caller, double now_s)
{
    struct user *set = users_of(load, use, node), *oldest = set;

    for (struct user *one = set; one < set + LOAD_WAYS; one++) {
        if (one->node == node && (caller->group ? user_group(one) == caller->group : one->caller == caller))
            *one = (struct user){0};
        if (one->at_s < oldest->at_s)
            oldest = one;
    }
    if (now_s > 0)
        *oldest = (struct user){node, now_s, caller->group, caller, caller->thread};
}

void users_forget(struct load *load, const struct group *group)
{
    for (size_t use = 0; use < USES; use++)
        for (size_t set = 0; set < USER_SETS; set++)
            for (size_t way = 0; way < LOAD_WAYS; way++)
                if (user_group(&load->users[use][set][way]) == group)
                    load->users[use][set][way] = (struct user){0};
}
