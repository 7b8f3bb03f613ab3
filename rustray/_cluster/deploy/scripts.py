"""Parts of the bash scripts that start nodes. They are not Python, because a container may hide Slurm from Python."""

from rustray._base.system.batch_jobs import TIMES_VARIABLE

SETUP_FAILED = "The setup of the launcher has failed"

BEFORE_SETUP = f"""\
# On Debian and Ubuntu, only login shells have the command `module`. But /etc/profile would replace PATH.
command -v module >/dev/null || module() {{
    unset -f module
    for rustray_file in /etc/profile.d/*.sh; do . "$rustray_file"; done
    module "$@"
}}
rustray_fail() {{
    echo "{SETUP_FAILED} with the status $1. Correct it, or add '|| true' to a command that may fail." >&2
    exit 1
}}
# `set -e` would also apply inside the files that the setup reads, which are rarely written for it.
rustray_depth=${{#BASH_SOURCE[@]}}
rustray_check() {{
    rustray_returned=
    [ $2 = $rustray_depth ] || return 0
    # Many a ~/.bashrc ends early with `[[ $- == *i* ]] || return`.
    [[ $3 =~ ^(\\.|source)\\ .*(bashrc|profile) ]] && rustray_returned=1 || rustray_fail $1
}}
trap 'rustray_check $? ${{#BASH_SOURCE[@]}} "$BASH_COMMAND"' ERR"""
AFTER_SETUP = """\
# The trap ignores the first command of `a && b`.
rustray_status=$?
[ $rustray_status = 0 ] || [ -n "${rustray_returned-}" ] || rustray_fail $rustray_status
trap - ERR
set +eu"""

FOLLOW_TIMES = f"""\
# Slurm moves the end after a suspension or an extension. The job asks most often near its start and its end.
echo "$SLURM_JOB_START_TIME $SLURM_JOB_END_TIME" >"${TIMES_VARIABLE}"
ask_times() {{
    times=$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs=$SLURM_JOB_ID --format='%S %e') &&
        [ -n "$times" ] && echo "$times" >>"${TIMES_VARIABLE}"
}}
ask_times || {{ sleep 2; ask_times; }}
(while  # in a subshell, so that `wait` in a setup does not wait for it
    end=${{times#* }}
    [[ $end = [A-Za-z]* ]] && left=$SECONDS || left=$((end - $(date +%s)))
    pause=$(((left < SECONDS ? left : SECONDS) / 2))
    timeout --foreground $((pause < 10 ? 10 : pause > 600 ? 600 : pause)) tail --pid=$$ -f /dev/null
    [ $? = 124 ]  # the job's script still runs
do
    earlier=$times
    ask_times || times=$earlier
done </dev/null >/dev/null 2>&1 &)"""
"""Appends the start and the end of this job to a file: see `batch_jobs.times`. The job never waits for the loop."""

ON_EACH_MACHINE = """\
on_each_machine() {
    # srun would apply these options of the job to its one task on each machine.
    set -- env ${SLURM_CPUS_PER_TASK:+SLURM_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK} "$@"
    unset ${!SLURM_GPU*} ${!SLURM_CPUS_PER_*} ${!SLURM_NTASKS_PER_*} ${!SLURM_TRES_*} SLURM_GRES SLURM_EXACT \\
        SRUN_CPUS_PER_TASK SLURM_CLUSTERS
    # A step gets all GPUs only if it requests their number for each machine. So machines are grouped by it.
    declare -A machines
    while read -r names _ _ resources; do
        # Slurm 22.05 refuses a type of GPU that the job has not named.
        gpus=$(echo "${resources#*=}" | sed 's/([^)]*)//g' | tr , '\\n' |
            awk -F: '$1 == "gpu" { count += $NF } END { if (count) print count }')
        machines[=$gpus]+=${names#*=},
    done < <(scontrol --details --oneliner show job $SLURM_JOB_ID | grep "^JobId=$SLURM_JOB_ID " |
        grep -o ' Nodes=[^ ]* CPU_IDs=[^ ]* Mem=[^ ]* GRES=[^ ]*')
    [ ${#machines[@]} -gt 0 ] || machines[=]=$SLURM_JOB_NODELIST
    step() {
        srun --ntasks-per-node=1 --whole --overlap --cpu-bind=none --kill-on-bad-exit=0 --wait=0 --mpi=none \\
            --export=ALL "$@" <&0 &
    }
    for key in "${!machines[@]}"; do
        gpus=${key#=} names=$(scontrol show hostnames "${machines[$key]%,}")
        if [ ${#machines[@]} = 1 ]; then
            step --nodes=$SLURM_JOB_NUM_NODES --ntasks=$SLURM_JOB_NUM_NODES ${gpus:+--gres=gpu:$gpus} "$@"
        else
            # Slurm 22.05 refuses a --gres above the job's mean. In 24.11, a second step with --gpus waits forever.
            [[ $(srun --version) = *\\ 2[0-2].* ]] && option=--gpus= || option=--gres=gpu:
            for name in $names; do step --nodelist=$name --nodes=1 --ntasks=1 ${gpus:+$option$gpus} "$@"; done
        fi
    done
    trap 'kill $(jobs -p)' TERM
    wait
}"""
"""Defines a function for a shell of its own. It runs its arguments once on each machine, with all CPUs and GPUs of the
job there. Other steps of the job can run at the same time, and the end of one node does not end the others."""

RUN_NODES = f"""\
[ "$SLURM_JOB_NUM_NODES" -gt 1 ] || exec "$@"
{ON_EACH_MACHINE}
# srun would pass USR1 to all processes, and kill the workers. So the end of the input stands for the signal.
coproc on_each_machine sh -c 'exec 3<&0; (cat <&3; kill -USR1 $$) >/dev/null 2>&1 & exec "$@"' sh "$@" >&2
step=$!
trap "exec ${{COPROC[1]}}>&-" USR1
while kill -0 $step 2>/dev/null; do wait $step; done
"""
"""The end of a job's script. "$@" is the command of a node."""


def checked_setup(setup: str) -> list[str]:
    """Return the lines that run the setup of a launcher, and end the script if one of its commands fails."""
    return [BEFORE_SETUP, setup, AFTER_SETUP] if setup else []
