"""Conversations with reasoning and tools, rendered and parsed alike for training and serving.

    dataset rows, API requests ──► Chat (``messages``) ──► ``template`` ──► the token ids of a prompt
                                                              └ ``turns``: the tokens that get a loss
                                                              └ ``prefixes``: all turns from one rendering
    sampled token ids ──► ``parsing`` ──► a Message with reasoning and tool calls
                             └ ``formats``, ``calls``: the markup of each model family
                             └ ``described``: the markup that a checkpoint describes itself

>>> from tokenmill.tokens.chat.parsing import final_answer
>>> final_answer("<think>Twice 2.</think> It is 4.")
'It is 4.'
"""
