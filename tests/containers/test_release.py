"""`packaging/release`: each artifact works outside the checkout."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from engine import BASE

from commands import REPOSITORY, attempt, run, wait_until

RELEASE = REPOSITORY / "packaging/release"


def test_a_mistake_is_reported_before_anything_is_built(sandbox: Path, tmp_path: Path) -> None:
    (tmp_path / "old").touch()
    for words, message in [
        ("rpm", "unknown argument 'rpm'"),
        ("--image=catena:1 chart", "has a tag"),
        (f"--out={tmp_path} chart", "is not empty"),
        (f"--out={tmp_path}/new --binary=/bin/true tarball", "is not a catena"),
    ]:
        finished = attempt(RELEASE, *words.split())
        assert finished.returncode != 0 and message in finished.stderr, finished
    assert [file.name for file in tmp_path.iterdir()] == ["old"]


def test_the_tool_for_profiles_is_checked_before_anything_is_built(tmp_path: Path) -> None:
    for tool, message in [("/missing", "llvm-profdata is missing"), ("true", "is not from LLVM")]:
        settings = (f"LLVM_PROFDATA={tool}", "CARGO=false")
        finished = attempt("env", *settings, RELEASE, f"--out={tmp_path}/out", "tarball")
        assert finished.returncode != 0 and message in finished.stderr, finished
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_all_artifacts_have_checksums_and_work(sandbox: Path, tmp_path: Path) -> None:
    """The other tests run the image and the chart. CATENA_WHEEL saves the wheel's build."""
    out = tmp_path / "out"
    flags = [f"--binary={sandbox}/catena", f"--base={BASE}", f"--out={out}"]
    if wheel := os.environ.get("CATENA_WHEEL"):
        flags.append(f"--wheel={wheel}")
    run(RELEASE, *flags, "--image=example.com/catena", cwd=tmp_path)
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=out).splitlines()
    assert len(checked) == len(list(out.iterdir())) - 1 == 5
    chart = next(out.glob("*.tgz"))
    rendered = run("helm", "template", chart, "--kube-version=1.34.0", "--set=open=true")
    assert 'image: "example.com/catena:' in rendered

    # On a minimal Debian, which has only the package's declared dependencies.
    script = """
        dpkg --install /out/*.deb
        setpriv --reuid=catena --regid=catena --clear-groups catena dev >dev.out &
        until grep ^export dev.out >dev.env; do kill -0 $!; sleep 0.2; done
        . ./dev.env
        catena put greeting hello
    """
    container = ("podman", "run", "--rm", "--network=none", f"--volume={out}:/out:ro", BASE)
    run(*container, "sh", "-ec", script)

    run("tar", "--extract", "--file", next(out.glob("*.tar.gz")), cwd=tmp_path)
    (catena,) = tmp_path.glob("catena-*/catena")
    run(sys.executable, "-m", "venv", tmp_path / "venv")
    run(tmp_path / "venv/bin/pip", "install", "--no-index", next(out.glob("*.whl")))
    ready = tmp_path / "ready.json"
    with subprocess.Popen([catena, "dev", "--ready-file", ready], cwd=tmp_path) as dev:
        try:
            wait_until("the tarball's cluster is ready", ready.exists)
            endpoint = json.loads(ready.read_text())["endpoints"][0]
            program = f"import catena; catena.Client(['{endpoint}']).put('greeting', 'hello')"
            run(tmp_path / "venv/bin/python", "-c", program, cwd=tmp_path)
            assert run(catena, "get", "greeting", "--endpoints", endpoint).strip() == "hello"
        finally:
            dev.terminate()
