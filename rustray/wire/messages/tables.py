"""All messages between the processes of a cluster: their fields, the types of the fields, and their meaning.

There is one table for each direction. With these tables, nodes check messages from clients and other nodes, and heads
check messages from nodes (`wire.schema.check_message`). The tables of the other directions describe messages that a
node or a worker trusts. `docs/protocol.md` is generated from this file.
"""

from __future__ import annotations

from rustray.wire.schema import (
    ACTOR,
    AMOUNT,
    ANY,
    BOOL,
    BYTES,
    CLASS,
    CLIENT,
    COUNT,
    ERROR,
    GROUP,
    INT,
    JOB,
    JOB_NUMBER,
    LEASE,
    MEASURED,
    NODE,
    NODE_INFO,
    NUMBER,
    OBJECT,
    OBJECTS,
    OWNED,
    RAN,
    REPORT,
    REQUEST,
    RESOURCES,
    SAMPLE,
    SELECTOR,
    SERIES,
    SURROUNDINGS,
    SYSTEM_TEXT,
    TEXT,
    VERSION,
    DictOf,
    Fields,
    ListOf,
    Maybe,
    MessageOf,
    Record,
    Row,
)

# -- a client and its node ---------------------------------------------------------------------------------

HELLOS: dict[str, Fields] = {
    "driver": Fields("A driver connects, and the head creates its job.", job=JOB),
    "asker": Fields("A program that only sends queries. It has no job.", process=Record({}, {"pid": COUNT})),
}
"""The kinds of ("hello", versions, kind, fields), the first message of a client."""

_SHARED: dict[str, Fields] = {
    "actor_arguments": Fields(
        "Arguments of a constructor that `create_actor` did not contain.", actor=OBJECT, args=ANY, deps=ANY
    ),
    "actor_failed": Fields("The constructor of an actor has raised an exception.", actor=OBJECT, error=ERROR),
    "actor_ended": Fields("An actor has exited by itself.", actor=OBJECT, reason=SYSTEM_TEXT),
    "kill_actor": Fields("A client has called `rustray.kill`.", actor=OBJECT, no_restart=BOOL),
    "actor_unreferenced": Fields("No process has a handle to the actor.", actor=OBJECT),
}
_SHARED_REPORTED: dict[str, Fields] = {
    "unused": Fields("These classes are no longer used.", keys=ListOf(BYTES)),
    "explained": Fields(
        "Answer to `explain`. None if the task is unknown.", token=COUNT, description=Maybe(DictOf(TEXT, ANY))
    ),
    "run_times": Fields("Measured run times of finished tasks.", rows=MEASURED),
}

CLIENT_TO_NODE: dict[str, Fields] = {
    # leases
    "class": Fields("The client will request leases for this scheduling class.", key=BYTES, spec=CLASS),
    "demand": Fields(
        "The client needs this many leases of a class. `near`: how many bytes of the arguments each node has.",
        1,
        key=BYTES,
        count=COUNT,
        near=Maybe(DictOf(NODE, COUNT)),
    ),
    "return": Fields("The client no longer needs the lease.", lease=LEASE),
    "blocked": Fields("A worker waits for results of other tasks. Its slot is free meanwhile."),
    "unblocked": Fields("The worker continues and needs its slot again."),
    # workers
    "kill_worker": Fields("Kill a worker that runs a task of this client.", worker=CLIENT, reason=TEXT),
    "started": Fields("The worker reads its socket from now on."),
    "setup_failed": Fields("The worker could not create its runtime environment.", reason=SYSTEM_TEXT),
    "still_busy": Fields("Answer to `retire`: the worker owns objects or has tasks, so it continues."),
    "terminating": Fields("The exit of the worker has begun."),
    # metrics
    "cancel": Fields(
        "Cancel the task that another client has submitted for this object.",
        object=OBJECT,
        force=BOOL,
        recursive=BOOL,
    ),
    "task_counts": Fields(
        "How many results the client has received since its last report.", finished=COUNT, failed=COUNT
    ),
    "tasks_ran": Fields(
        "Tasks that the worker has run since its last report, and tasks that have been running for a while.",
        rows=RAN,
        events=ListOf(Row(NUMBER, AMOUNT, TEXT, TEXT, TEXT)),
        skipped=COUNT,
        running=ListOf(Row(NUMBER, TEXT, TEXT)),
    ),
    "tasks_owned": Fields("State of the tasks that the client has submitted.", rows=OWNED),
    "custom_metrics": Fields("New values of the metrics that the program has defined.", rows=SERIES),
    # actors
    "create_actor": Fields("Create an actor.", request=REQUEST, actor=OBJECT, spec=ACTOR),
    "connect_actor": Fields(
        "The client needs a connection to an actor. `lost`: its previous worker.", actor=OBJECT, lost=CLIENT
    ),
    "actor_log": Fields(
        "Output of an actor outside of its calls, for the client that created it.",
        owner=CLIENT,
        stream=TEXT,
        text=SYSTEM_TEXT,
        pid=COUNT,
        name=TEXT,
    ),
    "actor_unstarted": Fields(
        "An argument of the constructor is lost. Start the actor again later.", actor=OBJECT
    ),
    "actor_ready": Fields(
        "The constructor has returned. The actor still uses these objects.", actor=OBJECT, borrowed=OBJECTS
    ),
    # objects
    "alloc": Fields(
        "Reserve up to `count` blocks of the same size. The answer is `block` or `full`.",
        1,
        request=REQUEST,
        size=COUNT,
        count=COUNT,
    ),
    "seal": Fields(
        "The client has written an object into a reserved block. The node counts a hold for `holder`. `origin` is the "
        "code that has created the object.",
        object=OBJECT,
        segment=COUNT,
        offset=COUNT,
        size=COUNT,
        contains=OBJECTS,
        holder=Maybe(CLIENT),
        origin=SYSTEM_TEXT,
    ),
    "abandon": Fields("The client no longer needs a reserved block.", segment=COUNT, offset=COUNT),
    "declare": Fields("The owner will publish this object. Other clients can wait for it.", object=OBJECT),
    "publish": Fields(
        "A small value, or an error.", object=OBJECT, status=COUNT, payload=ANY, contains=OBJECTS
    ),
    "retract": Fields("A worker has died. Remove the holds that `seal` has created.", objects=OBJECTS),
    "want": Fields("The client reads an object. The answer is `object`.", object=OBJECT),
    "unread": Fields("The client has stopped reading an object, so it may be moved.", object=OBJECT),
    "retire": Fields("A forked process may read the block of an object. Never reuse it.", object=OBJECT),
    "hold": Fields("The client has a reference to each object.", objects=OBJECTS),
    "release": Fields("The client has dropped a reference to each object.", objects=OBJECTS),
    "hold_for": Fields("The client sends references to another client.", client=CLIENT, objects=OBJECTS),
    "prefetch": Fields("Tasks on this node will soon need these objects.", node=NODE, objects=OBJECTS),
    "map": Fields("Open a segment. The answer is `segment`.", request=REQUEST, segment=COUNT),
    "replicate": Fields("Keep copies of an object on this many nodes.", object=OBJECT, replicas=COUNT),
    "keep": Fields(
        "Keep an object for a named value. The answer has the nodes that keep it.",
        request=REQUEST,
        object=OBJECT,
    ),
    # queries
    "query": Fields("Ask the head or the node.", request=REQUEST, question=TEXT, arguments=ListOf(ANY)),
    "ask_client": Fields(
        "Ask another client, such as the driver.",
        request=REQUEST,
        client=CLIENT,
        question=TEXT,
        arguments=ListOf(ANY),
    ),
    "client_answer": Fields(
        "Answer to `question`. If `ok` is false, `value` is an error.",
        client=CLIENT,
        request=REQUEST,
        ok=BOOL,
        value=ANY,
    ),
    **_SHARED,
    **_SHARED_REPORTED,
}

NODE_TO_CLIENT: dict[str, Fields] = {
    "welcome": Fields("The client is connected with this number.", client=CLIENT, info=DictOf(TEXT, ANY)),
    "refused": Fields("The client has another version of Python or RustRay.", reason=TEXT),
    "ended": Fields("The node ends the connection because of this error.", error=ERROR),
    "head_lost": Fields(
        "No head has answered for this many seconds.", seconds=AMOUNT, reason=TEXT, heads=ListOf(TEXT)
    ),
    "head_found": Fields("A head answers again."),
    "answer": Fields(
        "Answer to a request. If `ok` is false, `value` is an error.", request=REQUEST, ok=BOOL, value=ANY
    ),
    "question": Fields(
        "A question of another client. The answer is `client_answer`.",
        client=CLIENT,
        request=REQUEST,
        question=TEXT,
        arguments=ListOf(ANY),
    ),
    # leases
    "lease": Fields("A lease, with a socket and a page.", key=BYTES, lease=LEASE, worker=CLIENT),
    "revoke": Fields("Return the lease after the running task.", lease=LEASE),
    "lease_lost": Fields("The worker has ended.", lease=LEASE, kind=TEXT, reason=SYSTEM_TEXT),
    "suspended": Fields("The worker was suspended or resumed.", lease=LEASE, suspended=BOOL),
    "infeasible": Fields("No node can run tasks of this class.", key=BYTES, reason=TEXT),
    "explain": Fields("Describe the state of a task. The answer is `explained`.", token=COUNT, number=COUNT),
    # actors
    "actor_channel": Fields("A connection to an actor: a socket and a page.", actor=OBJECT, worker=CLIENT),
    "actor_restarting": Fields("The actor has died and is being restarted.", actor=OBJECT, reason=ANY),
    "actor_dead": Fields("The actor has ended and does not restart.", actor=OBJECT, kind=TEXT, cause=ANY),
    "actor_log": Fields("Output outside of calls.", stream=TEXT, text=SYSTEM_TEXT, pid=COUNT, name=TEXT),
    # objects
    "block": Fields(
        "`count` adjacent blocks of `size` bytes are reserved.",
        request=REQUEST,
        segment=COUNT,
        offset=COUNT,
        size=COUNT,
        count=COUNT,
    ),
    "full": Fields("There is no room for the block.", request=REQUEST, reason=TEXT),
    "segment": Fields("The file descriptor of a segment.", request=REQUEST, size=COUNT),
    "unmap": Fields("The segment no longer exists.", segment=COUNT),
    "object": Fields("The value of an object, or its place.", object=OBJECT, status=INT, payload=ANY),
    "no_room": Fields("There is no room for the object that the client reads.", object=OBJECT, error=ERROR),
    "freed": Fields("No process refers to these objects of the client.", objects=OBJECTS),
    "recover": Fields("The value of this object is lost. Run its task again.", object=OBJECT),
    "cancel": Fields(
        "Another client cancels the task of this object.", object=OBJECT, force=BOOL, recursive=BOOL
    ),
}

NODE_TO_WORKER: dict[str, Fields] = {
    "serve": Fields(
        "Run tasks of this client. The message has a socket and a page.",
        lease=INT,
        client=CLIENT,
        resources=RESOURCES,
        group=Maybe(Row(OBJECT, BOOL)),
    ),
    "host": Fields("Create an actor.", actor=OBJECT, spec=ANY),
    "terminate": Fields("Interrupt the running task and exit."),
    "forget": Fields("No client uses these classes. Remove their functions.", keys=ListOf(BYTES)),
    "retire": Fields("Exit, unless there is something left to do."),
    "exit_when_idle": Fields("Exit after all calls that have arrived."),
}

OWNER_TO_WORKER: dict[str, Fields] = {
    "function": Fields(
        "The code of a function and the changed working directory and variables, before its first task.",
        key=BYTES,
        code=BYTES,
        name=TEXT,
        class_key=BYTES,
        surroundings=SURROUNDINGS,
    ),
    "run": Fields("Tasks as (number, function, arguments, needed objects, results).", tasks=ListOf(ANY)),
    "cancel": Fields("Cancel a task.", number=COUNT, recursive=BOOL),
    "taken": Fields("The number of values of a generator that were taken.", number=COUNT, count=COUNT),
    "return_tasks": Fields("Send back all tasks that have not started."),
}

WORKER_TO_OWNER: dict[str, Fields] = {
    "done": Fields(
        "Results as (number, kind, value, references in the value, borrowed references), and the run time.",
        results=ListOf(ANY),
        seconds=AMOUNT,
    ),
    "yield": Fields(
        "An item of a generator.", 1, number=COUNT, index=COUNT, kind=INT, value=ANY, contains=OBJECTS
    ),
    "log": Fields("Output of a task.", stream=TEXT, text=SYSTEM_TEXT, number=COUNT, pid=COUNT),
    "returned": Fields("The worker will not run these tasks.", numbers=ListOf(COUNT)),
    "blocked": Fields("The running task waits for other tasks."),
    "unblocked": Fields("The running task continues."),
}

# -- a node and the leading head ---------------------------------------------------------------------------

JOIN = Fields(
    "A node joins the cluster. This is its first message.", versions=ANY, info=NODE_INFO, report=REPORT
)

_KEPT: dict[str, Fields] = {
    "job_start": Fields("A driver has connected.", client=CLIENT, job=JOB),
    "job_end": Fields("The driver of the job has disconnected.", job=JOB_NUMBER),
    "client_gone": Fields("A client has disconnected.", client=CLIENT),
    "create_actor": Fields(
        "A client creates an actor.", client=CLIENT, request=REQUEST, actor=OBJECT, job=JOB_NUMBER, spec=ACTOR
    ),
    "actor_ready": Fields(
        "The constructor of an actor has returned.", actor=OBJECT, worker=CLIENT, incarnation=COUNT, pid=COUNT
    ),
    "actor_exited": Fields(
        "An actor has died.", actor=OBJECT, worker=CLIENT, kind=TEXT, reason=SYSTEM_TEXT, incarnation=COUNT
    ),
    "connect_actor": Fields("Connect a client to an actor.", client=CLIENT, actor=OBJECT, lost=CLIENT),
    "query": Fields("A query.", client=CLIENT, request=REQUEST, question=TEXT, arguments=ListOf(ANY)),
    "replicate": Fields(
        "Copy an object to more nodes. `nodes` have a copy.",
        object=OBJECT,
        nodes=ListOf(NODE),
        replicas=COUNT,
    ),
    "copied": Fields("The node has copied an object, or cannot get it.", object=OBJECT, ok=BOOL),
    "backups": Fields(
        "The node has copies of these objects and keeps them if their owner node is lost. If `exist` is false, the "
        "copies are gone.",
        objects=OBJECTS,
        exist=BOOL,
    ),
    "locate": Fields("Which nodes have this object? Its owner node is lost.", object=OBJECT),
    "durable_records": Fields(
        "The node's durable store has these new records, or cannot be read because of `problem`.",
        store=TEXT,
        records=ListOf(DictOf(TEXT, ANY)),
        problem=SYSTEM_TEXT,
    ),
    "durable_written": Fields(
        "The outcome of `durable_write`. `store` is empty unless the store contains the write.",
        number=COUNT,
        outcome=TEXT,
        store=TEXT,
        reason=SYSTEM_TEXT,
    ),
    "durable_loaded": Fields(
        "The answer to `durable_load`: an object, or a packed error.",
        namespace=TEXT,
        name=TEXT,
        key=BYTES,
        object=BYTES,
        error=BYTES,
    ),
    "kept": Fields(
        "Ask which of these objects named values still need. The answer is `unkeep`.", objects=OBJECTS
    ),
    **_SHARED,
}
_REPORTED: dict[str, Fields] = {
    # leases
    "class": Fields(
        "A client uses this scheduling class.", key=BYTES, job=JOB_NUMBER, spec=CLASS, client=CLIENT
    ),
    "demand": Fields(
        "A client needs leases.", 1, key=BYTES, client=CLIENT, count=COUNT, near=Maybe(DictOf(NODE, COUNT))
    ),
    "returned": Fields("The lease has ended, and its slot is free.", lease=LEASE),
    "worker_blocked": Fields("The worker waits for other tasks. Its slot is free meanwhile.", lease=LEASE),
    "worker_unblocked": Fields("The worker needs its slot again.", lease=LEASE),
    "suspended": Fields("The worker is suspended and keeps this many bytes.", lease=LEASE, memory=COUNT),
    "resumed": Fields("The worker continues.", lease=LEASE),
    # the node
    "draining": Fields("The node accepts no new tasks."),
    "unreachable": Fields("The node cannot reach these nodes.", nodes=ListOf(NODE)),
    "workers_delayed": Fields(
        "The node cannot start workers. An empty reason means that it can start workers again.",
        reason=SYSTEM_TEXT,
    ),
    # metrics
    "sample": Fields("Usage of the machine and the object store.", sample=SAMPLE),
    "task_metrics": Fields(
        "Metrics of the tasks of the node's clients.",
        ran=RAN,
        owned=OWNED,
        ended=ListOf(Row(NUMBER, AMOUNT, COUNT, TEXT, TEXT, TEXT)),
        skipped=COUNT,
        running=ListOf(Row(NUMBER, COUNT, TEXT, TEXT)),
    ),
    "custom_metrics": Fields("New values of the metrics that programs have defined.", rows=SERIES),
    "worker_memory": Fields("Memory of the workers of each class.", rows=ListOf(Row(BYTES, COUNT))),
    "gathered": Fields("Answer to `gather`.", token=COUNT, row=DictOf(TEXT, ANY)),
    **_SHARED_REPORTED,
}
NODE_TO_HEAD: dict[str, Fields] = {**_KEPT, **_REPORTED}

LINK_TO_HEAD: dict[str, Fields] = {
    "heartbeat": Fields("The node is running."),
    "heartbeat_echo": Fields("Answer to the head's `heartbeat`, with its time.", time=NUMBER),
    "leaving": Fields("The node shuts down."),
}
"""Messages about the connection itself."""

REPORTED = frozenset((*_REPORTED, *LINK_TO_HEAD))
"""Messages that the node does not send again after a lost connection, because its next join reports the same content.
They do not change the replicated state. All other messages travel as ("keep", number, message)."""

NEED_NOT_WAIT = REPORTED | {"create_actor", "actor_arguments", "job_start"}
"""Messages that the head handles while it commits an earlier command of the same node. Either they do not change
the replicated state, or the log keeps their order."""

HEAD_TO_NODE: dict[str, Fields] = {
    # the connection
    "epoch": Fields("The epoch of the head. Each batch begins with it.", epoch=COUNT),
    "joined": Fields(
        "The node belongs to the cluster. `nodes` has the number, name and address of each node.",
        number=NODE,
        epoch=COUNT,
        nodes=ListOf(Row(NODE, TEXT, TEXT)),
        heads=ListOf(TEXT),
    ),
    "refused": Fields("The head does not accept the node.", code=TEXT, reason=TEXT),
    "heartbeat": Fields("The head is running.", time=NUMBER),
    "ack": Fields("The head has committed the message with this number.", number=COUNT),
    "node_up": Fields("Another node has joined.", number=NODE, name=TEXT, address=TEXT),
    "node_down": Fields("Another node has left or was removed.", number=NODE, cause=TEXT),
    # jobs and classes
    "job_started": Fields("The job of a driver.", client=CLIENT, job=JOB_NUMBER, session=DictOf(TEXT, ANY)),
    "job_refused": Fields("The head refused the job of a driver.", client=CLIENT, error=ERROR),
    "job": Fields(
        "A job of this node's workers.", job=JOB_NUMBER, driver=CLIENT, place=DictOf(TEXT, ANY), ended=BOOL
    ),
    "job_ended": Fields("The driver of the job has disconnected.", job=JOB_NUMBER),
    "class": Fields("A scheduling class, before its first lease.", key=BYTES, job=JOB_NUMBER, spec=CLASS),
    "class_refused": Fields("The head refused a scheduling class.", client=CLIENT, key=BYTES, error=ERROR),
    "unused": Fields("No client of the cluster uses these classes.", keys=ListOf(BYTES)),
    # leases
    "grant": Fields("Give the client a worker of this node.", lease=LEASE, key=BYTES, client=CLIENT),
    "revoke": Fields("Ask the client to return the lease.", lease=LEASE, client=CLIENT),
    "suspend": Fields("Suspend the worker.", lease=LEASE),
    "resume": Fields("Resume the worker.", lease=LEASE),
    "requeue": Fields("Kill the worker. Its client runs the task again.", lease=LEASE),
    "evict": Fields("Kill the worker, because its placement group was removed.", lease=LEASE, reason=TEXT),
    "infeasible": Fields("No node can run tasks of this class.", key=BYTES, client=CLIENT, reason=TEXT),
    # actors
    "start_actor": Fields("Start an actor.", lease=LEASE, actor=OBJECT, job=JOB_NUMBER, spec=ANY),
    "stop_actor": Fields("Stop an actor now or when idle.", actor=OBJECT, when_idle=BOOL, reason=TEXT),
    "end_actor": Fields("End an actor. Its exit functions run.", actor=OBJECT, reason=TEXT),
    "forget_actor": Fields("The actor has ended and does not restart.", actor=OBJECT),
    "connect_caller": Fields("Connect a client to an actor of this node.", client=CLIENT, actor=OBJECT),
    "actor_restarting": Fields("The actor restarts.", client=CLIENT, actor=OBJECT, reason=ANY),
    "actor_dead": Fields(
        "The actor has ended and does not restart.", client=CLIENT, actor=OBJECT, kind=TEXT, cause=ANY
    ),
    "copy": Fields(
        "Copy an object to this node. With `keep`, the copy stays until `unkeep`. The answer is `copied`.",
        object=OBJECT,
        keep=BOOL,
    ),
    "durable_write": Fields(
        "Write one commit to the durable store. The answer is `durable_written`.", write=DictOf(TEXT, ANY)
    ),
    "durable_load": Fields("Load a durable value into an object.", namespace=TEXT, name=TEXT, key=BYTES),
    "located": Fields("These nodes have the object.", object=OBJECT, nodes=ListOf(NODE)),
    "unkeep": Fields(
        "Stop keeping these objects for named values. If `removed`, no other node keeps them either.",
        objects=OBJECTS,
        removed=BOOL,
    ),
    # queries
    "answer": Fields("Answer to a client.", client=CLIENT, request=REQUEST, ok=BOOL, value=ANY),
    "explain": Fields("Ask a client for the state of a task.", client=CLIENT, token=COUNT, number=COUNT),
    "gather": Fields("Describe the object store, with this many objects.", token=COUNT, largest=COUNT),
}

# -- two nodes ---------------------------------------------------------------------------------------------

STORE_TO_STORE: dict[str, Fields] = {
    "hold": Fields("Clients of this node have references to your objects.", objects=OBJECTS),
    "release": Fields("No client of this node has references to these objects.", objects=OBJECTS),
    "hold_for": Fields("A client here sends references to your client.", client=CLIENT, objects=OBJECTS),
    "take_over": Fields("This node has received references from `giver`.", giver=NODE, objects=OBJECTS),
    "taken": Fields(
        "The node `taker` now holds the objects whose references you sent.", taker=NODE, objects=OBJECTS
    ),
    "borrow": Fields("A client of this node still uses these arguments.", client=CLIENT, objects=OBJECTS),
    "want": Fields("A client of this node reads the object.", object=OBJECT),
    "want_again": Fields("The nodes in the message `at` did not have the object.", object=OBJECT),
    "unwant": Fields("No client of this node waits for the object.", object=OBJECT),
    "value": Fields("A small value, or an error.", object=OBJECT, status=INT, payload=ANY, contains=OBJECTS),
    "at": Fields("These nodes have a copy of the object.", object=OBJECT, nodes=ListOf(NODE)),
    "pull": Fields("This node wants to copy the object from you.", object=OBJECT),
    "source": Fields("You can copy the object from this node.", object=OBJECT, size=COUNT, contains=OBJECTS),
    "gone": Fields("This node no longer has a copy of the object.", object=OBJECT),
    "unread": Fields("This node has copied the object.", object=OBJECT),
    "prefetch": Fields("Tasks on your node will soon need these objects.", objects=OBJECTS),
    "copy": Fields("This node has created the object.", object=OBJECT, size=COUNT, holder=Maybe(CLIENT)),
    "have": Fields("This node has a copy of the object now.", object=OBJECT, size=COUNT),
    "evicted": Fields("This node has dropped its copy.", object=OBJECT),
    "drop": Fields("Your copies of these objects are no longer needed.", objects=OBJECTS),
    "keep": Fields("Your copy must stay, because other copies are gone.", object=OBJECT),
    "kept": Fields("The copy of this node stays.", object=OBJECT),
    "evacuate": Fields("This node shuts down and has the only copies of these objects.", objects=OBJECTS),
}
"""Messages between object stores. "You" is the receiver."""

NODE_TO_NODE: dict[str, Fields] = {
    "to_client": Fields("Pass a message to a client.", client=CLIENT, message=ANY),
    "return_lease": Fields("A client returns its lease of a worker.", client=CLIENT, lease=LEASE),
    "client_gone": Fields("A client that has leases of workers has disconnected.", client=CLIENT),
    "kill_worker": Fields("A client wants to kill a worker.", client=CLIENT, worker=CLIENT, reason=TEXT),
    "objects": Fields("Messages of the object store, see below.", messages=ListOf(MessageOf(STORE_TO_STORE))),
    "ask_needed": Fields("Which of these objects do you need? Their owner node is lost.", objects=OBJECTS),
    "needed": Fields("This node needs these objects. Answer to `ask_needed`.", objects=OBJECTS),
    # relays between a client and a worker
    "relay": Fields("Send `message` and a new relay to a client.", relay=COUNT, client=CLIENT, message=ANY),
    "data": Fields("Bytes from one end of a relay to the other.", relay=COUNT, data=BYTES),
    "credit": Fields("The receiving process has read this many bytes.", relay=COUNT, bytes=COUNT),
    "started": Fields("The worker has started this task.", relay=COUNT, number=COUNT, pid=COUNT),
    "relay_end": Fields(
        "One end of the relay has closed. `message` is the last message for the client.",
        relay=COUNT,
        started=COUNT,
        message=Maybe(ANY),
    ),
}

PULLS: dict[str, Fields] = {
    "get": Fields("Send an object from this offset on.", number=COUNT, object=OBJECT, start=COUNT),
    "chunk": Fields("The next bytes of the object.", number=COUNT, data=BYTES),
    "failed": Fields("The object cannot be sent.", number=COUNT, reason=TEXT),
}
"""Messages on the channels that copy large objects."""

# -- queries -----------------------------------------------------------------------------------------------

_SINCE = "The values are newer than `since`, in seconds since the Unix epoch."
QUESTIONS: dict[str, Fields] = {
    # key-value pairs
    "kv_put": Fields(
        "Store a value. Returns True for a new key.", namespace=TEXT, key=BYTES, value=BYTES, overwrite=BOOL
    ),
    "kv_get": Fields("The value of a key, or None.", namespace=TEXT, key=BYTES),
    "kv_delete": Fields("Delete a key. Returns whether it existed.", namespace=TEXT, key=BYTES),
    "kv_exists": Fields("Whether a key exists.", namespace=TEXT, key=BYTES),
    "kv_keys": Fields("All keys with a prefix.", namespace=TEXT, prefix=BYTES),
    # named values
    "version_commit": Fields(
        "Change named values, unless a value that was read has changed. Returns the result of `commit_versions`.",
        client=CLIENT,
        namespace=TEXT,
        snapshot=COUNT,
        reads=ListOf(Row(TEXT, SELECTOR, COUNT)),
        prefixes=ListOf(TEXT),
        puts=ListOf(Row(TEXT, COUNT, VERSION)),
        deletes=ListOf(Row(TEXT, COUNT)),
        aliases=ListOf(Row(TEXT, TEXT, COUNT)),
    ),
    "version_copy": Fields(
        "Copy an object to this many nodes. Returns the nodes that keep it. With `keep`, it is for a named value.",
        object=OBJECT,
        nodes=ListOf(NODE),
        replicas=COUNT,
        preferred=ListOf(NODE),
        keep=BOOL,
    ),
    "version_load": Fields(
        "Load a durable version that no node has in memory. Returns its object.",
        client=CLIENT,
        namespace=TEXT,
        name=TEXT,
        version=COUNT,
    ),
    "version_abandon": Fields(
        "These objects were stored for versions that will not be created.",
        objects=ListOf(Row(OBJECT, ListOf(NODE))),
    ),
    "version_find": Fields("One version of a name, or None.", namespace=TEXT, name=TEXT, version=SELECTOR),
    "version_names": Fields("The newest version of each name with a prefix.", namespace=TEXT, prefix=TEXT),
    "version_copies": Fields(
        "For each name, whether its newest version is durable, and its replicas. A new name gets the maxima.",
        namespace=TEXT,
        names=ListOf(TEXT),
    ),
    "version_list": Fields("All versions of a name.", namespace=TEXT, name=TEXT),
    "version_wait": Fields(
        "The versions from `first` on, or nothing after a wait.", namespace=TEXT, name=TEXT, first=COUNT
    ),
    "snapshot_open": Fields(
        "Open a snapshot of all named values. Returns its number, its commit, and its names if there are only a few.",
        client=CLIENT,
        namespace=TEXT,
    ),
    "snapshot_find": Fields(
        "Find a version of a name, as of a commit. Returns a list. If `version` is None, the list also has the names "
        "that follow in sorted order.",
        namespace=TEXT,
        name=TEXT,
        version=SELECTOR,
        commit=COUNT,
    ),
    "snapshot_names": Fields(
        "The newest version of each name with a prefix, as of a commit.",
        namespace=TEXT,
        prefix=TEXT,
        commit=COUNT,
    ),
    "snapshot_close": Fields("Close a snapshot.", snapshot=COUNT),
    # placement groups
    "group_create": Fields("Create a placement group.", group=OBJECT, job=JOB_NUMBER, spec=GROUP),
    "group_remove": Fields("Remove a placement group.", group=OBJECT),
    "group_named": Fields("The id and the bundles of a placement group.", name=TEXT, namespace=TEXT),
    "group_table": Fields("The state of one placement group, or of all.", group=Maybe(OBJECT)),
    # actors and jobs
    "actors": Fields("All actors."),
    "actor_named": Fields("The id and the handle of an actor.", name=TEXT, namespace=TEXT),
    "actor_names": Fields(
        "The names of all actors that have not ended, in one namespace or in all.", namespace=Maybe(TEXT)
    ),
    "jobs": Fields("All jobs."),
    # nodes and heads
    "nodes": Fields("All running nodes.", 1, gateways=BOOL),
    "gone_nodes": Fields("Nodes that have left recently."),
    "resources": Fields("The total and the available resources."),
    "leader": Fields("The address and the epoch of the leading head."),
    "heads": Fields("The state of all heads."),
    "network": Fields("The connections between nodes."),
    "objects": Fields("The object store of each node, with its largest objects.", 1, largest=COUNT),
    # tasks
    "names": Fields("The names of functions and actors."),
    "functions": Fields("Expected run times of functions."),
    "expected": Fields("Expected run times of scheduling classes.", classes=ListOf(BYTES)),
    "waiting": Fields("Scheduling classes that wait for leases."),
    "levels": Fields("The priority levels of the scheduler."),
    "tasks": Fields("Tasks by function and state."),
    "explain": Fields("Why a scheduling class waits.", key=BYTES, client=CLIENT),
    "explained": Fields("Why a task waits. The client describes the task.", description=DictOf(TEXT, ANY)),
    "explain_task": Fields("Why a task waits.", id=TEXT),
    # metrics
    "metrics": Fields(f"Metrics of the cluster. {_SINCE}", 1, since=NUMBER),
    "node_metrics": Fields(f"Metrics of each node. {_SINCE}", 1, since=NUMBER),
    "function_metrics": Fields("Metrics of each function.", 1, histograms=BOOL),
    "custom_metrics": Fields("The metrics that programs have defined."),
    "task_events": Fields("Finished tasks after `cursor`.", 2, cursor=INT, limit=COUNT),
}
"""Questions of clients to the head, with their arguments. They travel in `query`."""

READ_NAMES = frozenset(
    ("snapshot_open", *(f"version_{word}" for word in ("commit", "find", "names", "copies", "list", "wait")))
)
"""Queries whose answer depends on what other clusters have written to a durable store."""

ORDERED_BY_LOG = frozenset(
    name for name in (*QUESTIONS, *_KEPT) if name.startswith(("kv_", "version_", "snapshot_", "durable_"))
)
"""Queries and messages that the head handles at once, even if earlier messages of the same node wait for a commit.
The log keeps the order of changes and reads. No command changes what a snapshot contains."""
