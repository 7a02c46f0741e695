#!/bin/bash
# image.sh DIRECTORY PYTHON [quick]: builds tools/deploy/Dockerfile without a registry, into DIRECTORY/*.tar.
#
# The two base images are stand-ins with the same names: Debian 12 with conda-forge's Python.
# `quick` puts the files of the working tree, and its compiled core, on top of the last image instead.
set -euo pipefail
images=$1 python=$2 way=${3:-}
project=$(realpath "$(dirname "$0")/../../..")
recipe=$project/tools/deploy/Dockerfile
version=$(<"$project/.python-version")
mkdir -p "$images"
export BUILDAH_ISOLATION=chroot TMPDIR=$images

build() { buildah --root "$images/store" --runroot "$images/run" --storage-driver overlay "$@"; }
exists() { build inspect --type image "$1" >/dev/null 2>&1; }

stand_in() { # TAG PACKAGES
    exists "localhost/python:$1" && return
    echo "making a stand-in for the image python:$1"
    local files=$images/python-$1.files box
    [ -s "$files" ] || mmdebstrap --quiet --variant=essential --format=tar \
        --include="ca-certificates,passwd$2" \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        bookworm "$files"
    [ -d "$images/python" ] || micromamba create --quiet --yes --channel conda-forge \
        --prefix "$images/python" --relocate-prefix /usr/local "python=$version" pip
    box=$(build from scratch)
    build add --quiet "$box" "$files" /
    build add --quiet "$box" "$images/python" /usr/local
    build config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin "$box"
    [ -z "$2" ] || build config --env PIP_NO_INDEX=1 --env PIP_FIND_LINKS=/wheels "$box"
    build commit --quiet --rm "$box" "localhost/python:$1" >/dev/null
    rm "$files"
}

# The build has no network, so all that the project needs is downloaded first.
download() {
    # pip evaluates markers for its own Python rather than the image's, so remove them.
    sed 's/ ; .* \\$/ \\/' "$project"/tools/dev/locks/{build,all}.txt >"$images/needs.txt"
    "$python" -m pip --quiet --quiet --disable-pip-version-check download --python-version "$version" \
        --no-deps --only-binary :all: --dest "$images/wheels" --requirement "$images/needs.txt"
}

overlay() {
    local box package
    box=$(build from --pull-never localhost/built)
    package=$(echo "$(build mount "$box")"/opt/clustrio/lib/*/site-packages/clustrio)
    tar -C "$project" -c --exclude __pycache__ --exclude tools/dev gossip node slots tools |
        tar -C "$package" -x
    cp "$project/tools/deploy/clustrio-node" "$package/../../../../bin"
    build run --user 0 "$box" python -m compileall -qf --invalidation-mode unchecked-hash \
        "/opt/clustrio/${package#*/opt/clustrio/}"
    build commit --quiet --rm "$box" localhost/clustrio:test >/dev/null
}

stand_in "$version-slim" ""
if [ "$way" != quick ] || ! exists localhost/built; then
    stand_in "$version" ,gcc,libc6-dev
    download
    build build --pull-never --volume "$images/wheels:/wheels:ro" --file "$recipe" \
        --ignorefile "$recipe.dockerignore" --tag localhost/built "$project"
fi
if [ "$way" = quick ]; then overlay; else build tag localhost/built localhost/clustrio:test; fi

# Each pod also has a container that only holds its namespaces.
if ! exists localhost/pause:test; then
    box=$(build from --pull-never "localhost/python:$version-slim")
    build config --entrypoint '["sleep", "infinity"]' "$box"
    build commit --quiet --rm "$box" localhost/pause:test >/dev/null
fi
# The server of this image can't start, but its tools work, so it gets past the chart's hook.
box=$(build from --pull-never localhost/clustrio:test)
build run --user 0 "$box" ln -sf /bin/false /opt/clustrio/bin/clustrio-server
build commit --quiet --rm "$box" localhost/clustrio:broken >/dev/null

rm -f "$images"/*.tar
for name in clustrio:test clustrio:broken pause:test; do
    build push --quiet "localhost/$name" "docker-archive:$images/${name/:/-}.tar:localhost/$name"
done
build rmi --prune >/dev/null
