/* A model of the commit protocol for Spin, which tries every order of its steps. docs/design.md states the rules, and
   elastic_train/lighthouse/commit_log.py implements them. tests/unit/scripts/test_commit_model.py runs this:

       spin -a commit_model.pml && gcc -w -O2 -DSAFETY -DBFS -o pan pan.c && ./pan -E

   Any replicas may form a quorum at any time. Any answer may come late or never. Any replica may die and return
   without a state, and the registry may forget its log at any time. Each -D flag of spin below takes one rule away,
   and the check must then fail: ANY_PARENT, ANY_COPY, SKIPS_SILENT, OLDEST_WINS, OLD_ANSWERS.

   A commit is a number, and 0 is the state that the run starts from. Commits that were dropped keep their numbers.
   The real registry forgets old commits, so it confirms less than this one does. */

#define REPLICAS 3
#ifndef COMMITS
#define COMMITS 3
#endif
#define NONE 255

byte parent[COMMITS + 1], outer_step[COMMITS + 1], commits;

/* The registry. */
byte head;
bool unreported[REPLICAS];

/* The replicas. One without a state is dead or a joiner. */
byte held[REPLICAS];
byte coming[REPLICAS] = NONE; /* its candidate, or a copy from a peer that may have died since */
bool is_confirmed[REPLICAS];  /* the registry's answer is on its way */

byte i, ancestor; /* 0 between steps, so that they make no further states */

#define rebuilds (unreported[0] || unreported[1] || unreported[2])

/* Leaves in `ancestor` the commit of the log at the outer step of `commit`, or the head. */
inline look_up(commit) {
  ancestor = head;
  do
  :: ancestor != NONE && outer_step[ancestor] > outer_step[commit] -> ancestor = parent[ancestor]
  :: else -> break
  od
}

/* The state of every living replica is the head or one of its ancestors. So there is one model, and no commit
   that a replica holds is lost. */
inline check() {
  for (i : 0 .. REPLICAS - 1) {
    if
    :: !rebuilds && held[i] != NONE -> look_up(held[i]); assert(ancestor == held[i])
    :: else
    fi
  };
  i = 0; ancestor = 0
}

#ifdef ANY_PARENT
#define may_commit (head != NONE && held[_pid] != NONE)
#else
#define may_commit (head != NONE && held[_pid] == head)
#endif

#define is_idle (coming[_pid] == NONE)
#define peer(distance) held[(_pid + distance) % REPLICAS]

inline forget_coming() { coming[_pid] = NONE; is_confirmed[_pid] = false }

active [REPLICAS] proctype replica() {
  do
  /* Rule 1: the last vote of a quorum commits a child of the head. */
  :: d_step { is_idle && !rebuilds && may_commit && commits < COMMITS ->
       commits++; parent[commits] = held[_pid]; outer_step[commits] = outer_step[held[_pid]] + 1;
       head = commits; coming[_pid] = head; is_confirmed[_pid] = true; check() }
  /* Another voter has that commit as its candidate. It asks for it at any later time, as a joiner does for a copy. */
  :: d_step { is_idle && commits > 0 && held[_pid] == parent[commits] -> coming[_pid] = commits }
  :: d_step { is_idle && peer(1) != held[_pid] -> coming[_pid] = peer(1) }
  :: d_step { is_idle && peer(2) != held[_pid] -> coming[_pid] = peer(2) }
  /* Rule 2: the registry confirms only a commit of its log. If no replica has a state, any one begins a new log. */
  :: d_step { !is_idle && !is_confirmed[_pid] && !rebuilds ->
       if :: head == NONE -> head = coming[_pid] :: else fi;
       look_up(coming[_pid]);
#ifdef ANY_COPY
       ancestor = coming[_pid];
#endif
       is_confirmed[_pid] = (ancestor == coming[_pid]); ancestor = 0 }
  :: d_step { is_confirmed[_pid] -> held[_pid] = coming[_pid]; forget_coming(); check() }
  :: d_step { !is_idle -> forget_coming() }
  /* It goes back to an earlier commit, for which it needs no answer (HeldCommit.return_to). */
  :: d_step { is_idle && held[_pid] != NONE -> held[_pid] = parent[held[_pid]]; check() }
  /* It dies. Once that is known, it need not report. */
  :: d_step { held[_pid] = NONE; forget_coming(); unreported[_pid] = false; check() }
  /* Rule 3: it reports its commit, and the newest becomes the head. Rule 4: it then ignores earlier answers. */
  :: d_step { unreported[_pid] ->
       unreported[_pid] = false;
#ifndef OLD_ANSWERS
       is_confirmed[_pid] = false;
#endif
       if
#ifdef OLDEST_WINS
       :: held[_pid] != NONE && (head == NONE || outer_step[held[_pid]] < outer_step[head]) -> head = held[_pid]
#else
       :: held[_pid] != NONE && (head == NONE || outer_step[held[_pid]] > outer_step[head]) -> head = held[_pid]
#endif
       :: else
       fi;
       check() }
#ifdef SKIPS_SILENT
  :: d_step { unreported[_pid] -> unreported[_pid] = false; check() }
#endif
  od
}

/* A new epoch follows a restart, or the loss of all that hold the head. Here it needs no reason. */
active proctype registry() {
  do
  :: d_step { head = NONE; for (i : 0 .. REPLICAS - 1) { unreported[i] = true }; i = 0 }
  od
}
