"""Files that grow, rotate and disappear."""

import contextlib
import os
import shutil
import subprocess
import time

import pytest

from system.analytics.pipelines import alter, written


class Log:
    """A file of numbers, and the pipeline that copies it to a topic."""

    def __init__(self, broker, pipelines, directory):
        self.broker, self.pipelines, self.path, self.topic, self.count = (
            broker,
            pipelines,
            directory / "app.log",
            broker.topic(),
            0,
        )
        self.started = time.time()
        self.rotated(9).write_text("from before the pipeline\n")
        self.append()
        self.name = pipelines.create(source={"file": {"path": str(self.path)}}, output={"topic": self.topic})
        self.check()

    def rotated(self, suffix):
        return self.path.with_name(f"app.log.{suffix}")

    def append(self, count=3, path=None):
        with (path or self.path).open("a") as file:
            file.writelines(f"{n}\n" for n in range(self.count, self.count + count))
        self.count += count
        # The file system's clock is too coarse for rotations within a millisecond.
        os.utime(path or self.path, (self.started + self.count,) * 2)

    def rotate(self, method, suffix):
        (os.rename if method == "rename" else shutil.copy2)(self.path, self.rotated(suffix))
        self.path.write_text("")

    @contextlib.contextmanager
    def paused(self):
        self.pipelines.request("POST", f"/{self.name}/pause").ok()
        yield
        self.pipelines.request("POST", f"/{self.name}/resume").ok()

    def check(self):
        status = written(self.pipelines, self.name, self.count)
        assert [int(it.value()) for it in self.broker.consume(self.topic)] == list(range(self.count))
        return status


@pytest.fixture
def log(broker, pipelines, tmp_path):
    return Log(broker, pipelines, tmp_path)


@pytest.mark.parametrize("method", ["rename", "copytruncate"])
def test_rotations_lose_and_repeat_nothing(log, method):
    log.append()
    log.rotate(method, 1)
    log.append(20)
    log.check()
    log.append(path=log.rotated(1))
    log.check()
    with log.paused():
        for suffix in (2, 3):
            log.append()
            log.rotate(method, suffix)
        log.append(50)
    assert log.check()["warning"] is None


def test_file_that_was_created_and_rotated_during_a_pause_is_read(log):
    log.path.rename(log.rotated(1))
    log.append(path=log.rotated(1))
    log.check()
    with log.paused():
        log.append()
        log.rotate("rename", 2)
        log.append(5)
    log.check()


@pytest.mark.parametrize("says", ["was truncated or removed", "compressed before it was read"])
def test_possible_gap_stops_the_pipeline(log, pipelines, says):
    with log.paused():
        if "compressed" in says:
            log.rotate("rename", 2)
            log.rotated("1.gz").touch()
            os.utime(log.rotated("1.gz"), (log.started + 10,) * 2)
        log.path.write_text("")
        log.append(20)
    pipelines.wait_for_state(log.name, "failed", says)
    alter(pipelines, log.name, on_error="skip")
    assert log.check()["records_rejected"] == 1


def test_long_line_is_rejected_as_a_whole(broker, log, pipelines):
    alter(pipelines, log.name, on_error="dead-letter", dead_letter_topic=(dead := broker.topic()))
    with log.path.open("a") as file:
        file.write("x" * (9 << 20) + "\n")
    log.append()
    assert "the line at byte 6 of app.log exceeds" in log.check()["warning"]
    assert ["tailwater.dlq.omitted" in dict(it.headers()) for it in broker.consume(dead)] == [True]


def test_no_files_and_too_many_are_reported(broker, pipelines, tmp_path):
    os.mkfifo(tmp_path / "fifo")
    name = pipelines.create(source={"file": {"path": f"{tmp_path}/*"}}, output={"topic": broker.topic()})
    pipelines.wait(name, lambda status: "file matches" in (status["warning"] or ""))
    for number in range(1001):
        (tmp_path / f"{number}.log").touch()
    pipelines.wait_for_state(name, "retrying", "more than 1000 files")


# Shell commands, each with the lines that are read after it, and the last warning. `put LINE FILE` appends.
EMPTY = ("put 1 a.log", "1"), ("mv a.log a.log.1; : >a.log; put 2 a.log.1", "2")
HISTORIES = {
    "dated names": (
        ("put 1 a.log", "1"),
        ("put 2 a.log; mv a.log a.01-01.log; put 3 a.log; mv a.log a.01-02.log; put 4 a.log", "234"),
        None,
    ),
    "other names": (("put 1 a.log", "1"), ("mv a.log a.older; put 2 a.old; put 3 a.log", "3"), "rotated to a.old "),
    "link": (("put 1 b; ln -s b a.log", "1"), ("put 2 c; put 3 d; ln -sf d a.log", "3"), "was linked"),
    "link to a series": (
        ("put 1 1.x; ln -s 1.x a.log", "1"),
        ("put 2 1.x", "2"),
        ("put 3 2.x; put 4 3.x; ln -sf 3.x a.log", "34"),
        "was linked",
    ),
    "empty and truncated": (*EMPTY, ("put 3 a.log; : >a.log; put 4 a.log.1", "4"), "without growing"),
    "empty and recreated": (*EMPTY, ("put 3 a.log; rm a.log; put 4 a.log", "4"), "a.log was truncated or removed"),
    "late line removed": (*EMPTY, ("put 3 a.log.1; rm a.log.1; put 4 a.log", "4"), "a.log.1 was truncated or removed"),
    "header": (
        ("put 1 a.log", "1"),
        ("for n in 2 3; do put $n a.log; cp -p a.log a.log.$n; echo 1 >a.log; done; put 4 a.log", "21314"),
        None,
    ),
    "slow copy": (*EMPTY, ("put 3 a.log; cp -p a.log a.log.2", "3"), (": >a.log; put 4 a.log", "4"), None),
    "hole": (("put 1 a.log", "1"), ("cp -p a.log a.log.1; : >a.log; truncate -s 9M a.log; put 2 a.log", "2"), None),
}


@pytest.mark.slow
@pytest.mark.parametrize("history", HISTORIES)
def test_changes_during_a_pause_are_read_or_reported(broker, pipelines, tmp_path, history):
    (*steps, says), topic, expected = HISTORIES[history], broker.topic(), ""
    name = pipelines.create(source={"file": {"path": f"{tmp_path}/a.log"}}, output={"topic": topic}, on_error="skip")
    for commands, lines in steps:
        pipelines.request("POST", f"/{name}/pause").ok()
        subprocess.run(
            ["sh", "-ec", f'put() {{ echo $1 >>$2; touch -d "$1 minutes" $2; }}; {commands}'], cwd=tmp_path, check=True
        )
        pipelines.request("POST", f"/{name}/resume").ok()
        warning = written(pipelines, name, len(expected := expected + lines))["warning"]
    assert [it.value().decode() for it in broker.consume(topic)] == list(expected)
    assert says in warning if says else warning is None


@pytest.mark.slow
def test_file_that_came_and_went_during_a_pause_is_reported(broker, pipelines, tmp_path):
    (tmp_path / "a.log").write_text("1\n")
    written(
        pipelines,
        name := pipelines.create(source={"file": {"path": f"{tmp_path}/*.log"}}, output={"topic": broker.topic()}),
        1,
    )
    for count, commands, is_reported in (
        (2, ":", False),
        (3, "mkdir sub", False),
        (4, "mv sub other", False),
        (5, "echo lost >b.log; rm b.log", True),
    ):
        pipelines.request("POST", f"/{name}/pause").ok()
        subprocess.run(["sh", "-ec", f"{commands}; echo {count} >>a.log"], cwd=tmp_path, check=True)
        pipelines.request("POST", f"/{name}/resume").ok()
        assert ("created and removed" in str(written(pipelines, name, count)["warning"])) == is_reported
