"""The data files that a module reads are found in its source."""

import pytest

from tokenmill.executors.frozen.read_paths import list_read_paths


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("open('lists/stop.txt', mode='rb')", True),
        ("FOLDER = 'lists'\npd.read_csv(f'{FOLDER}/stop.txt')", True),
        ("def load(path=os.path.join('lists', 'stop.txt')): return Path(path).open()", True),
        ("for name in ('a.txt', 'stop.txt'): np.loadtxt('lists/' + name)", True),
        ("path = path + path\nopen(path)", False),
        ("CACHE = 'lists/stop.txt'\nopen(CACHE)\nopen(CACHE, 'a')", False),
        ("tokenmill.run('dedup', output='lists/stop.txt')", False),
        ("if __name__ == '__main__': open('lists/stop.txt')", False),
    ],
)
def test_inputs_of_a_module_are_found_but_not_its_outputs(source, is_found):
    assert ("lists/stop.txt" in list_read_paths(source.encode())) == is_found
