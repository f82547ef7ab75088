"""A real Slurm on one test host. Requires the Debian packages slurmctld, slurmd and slurm-client."""

from tests.support.hosts import Host
from tests.support.waiting import wait_until

_CONFIG = """
ClusterName=test
SlurmctldHost={name}
SlurmUser=root
AuthType=auth/none
CredType=cred/none
StateSaveLocation={home}/state
SlurmdSpoolDir={home}/spool
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MaxArraySize=10000
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
NodeName={name} CPUs=16 RealMemory=16000
PartitionName=main Nodes=ALL Default=YES
"""


def start_slurm(host: Host) -> str:
    """Start Slurm with one 16-CPU node. Return the shell setup that lets any host use it."""
    (host.home / "slurm.conf").write_text(_CONFIG.format(home=host.home, name=host.name))
    for name in ("state", "spool", "tmp"):
        (host.home / name).mkdir()
    shell_setup = f"export SLURM_CONF={host.home}/slurm.conf TMPDIR={host.home}/tmp"
    host.start(f"{shell_setup}; exec slurmctld -D -c")
    host.start(f"{shell_setup}; exec slurmd -D -N {host.name}")
    count_idle_nodes = f"{shell_setup}; sinfo -h -t idle -o %D 2>&1 || true"
    wait_until(lambda: host.run(count_idle_nodes) == "1\n", 60, "Slurm is up")
    return shell_setup
