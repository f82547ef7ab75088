"""Three samples through bwa and samtools. Only ``scripts/nightly`` runs this file, because it needs these programs."""

from random import Random

from raftd.errors import ExitCode
from tests.e2e.conftest import patient_cluster

READS = {"a": 10, "b": 20, "c": 30}
STAGES = {
    "map": ("--in=ref.fa", "--out={s}.sam", "bwa index ref.fa && bwa mem ref.fa $HOME/{s}.fq > {s}.sam"),
    "sort": ("--after-each=map", "--in=map:{s}.sam", "--out={s}.bam", "samtools sort -o {s}.bam {s}.sam"),
    "count": (
        "--after-each=sort",
        "--in=sort:{s}.bam",
        "--out={s}.txt",
        "samtools view -c -F4 {s}.bam > {s}.txt",
    ),
}


def test_one_retry_completes_the_sample_whose_reads_were_missing() -> None:
    genome = "".join(Random(1).choices("ACGT", k=5000))
    with patient_cluster(1) as cluster:

        def write_reads(sample: str) -> None:
            reads = [f"@{at}\n{genome[at * 100 :][:100]}\n+\n{'I' * 100}\n" for at in range(READS[sample])]
            (cluster.home / f"{sample}.fq").write_text("".join(reads))

        def counts() -> dict[str, int]:
            return {path.stem: int(path.read_text()) for path in (cluster.home / "counts").rglob("*.txt")}

        (cluster.home / "ref.fa").write_text(f">genome\n{genome}\n")
        write_reads("a")
        write_reads("c")
        for name, words in STAGES.items():
            cluster.run("run", "-d", f"--name={name}", "--each=s=a,b,c", f"--env=HOME={cluster.home}", *words)
        cluster.run("run", "-d", "--name=alarm", "--after=count:failed", "true")
        cluster.run("run", "-d", "--name=all", "--in=count:*.txt", "cat a.txt b.txt c.txt")
        cluster.run("wait", "count", code=ExitCode.TASK_FAILED)
        cluster.run("wait", "alarm", "t7", "t9")

        write_reads("b")
        cluster.run("retry", "map", "--failed")
        cluster.run("wait", "count", "all")
        cluster.run("result", "count", "--into", "counts")
        assert counts() == READS
        assert cluster.run("logs", "all").stdout.split() == ["10", "20", "30"]
