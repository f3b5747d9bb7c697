#!/usr/bin/env bash
# Ubuntu 22.04 has Python 3.10, which is too old for the course. Gradescope itself needs that `python3`, so keep it.
set -e
export DEBIAN_FRONTEND=noninteractive
apt-get update
apt-get install -y software-properties-common
add-apt-repository -y ppa:deadsnakes/ppa
apt-get install -y python3.15
python3.15 -m compileall -q /autograder/source
